"""Tests of weftnet.members."""
