"""Tests of weftnet/state/."""
