"""Tests of weftnet/base/."""
