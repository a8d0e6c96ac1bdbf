"""Tests of weftnet/api/."""
