"""Tests of weftnet/nameserver/."""
