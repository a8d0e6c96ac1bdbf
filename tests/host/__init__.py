"""Tests of weftnet/host/."""
