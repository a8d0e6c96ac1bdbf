"""Tests of weftnet/networks/, which manages named networks."""
