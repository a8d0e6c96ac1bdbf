"""Tests of weftnet/linux/."""
