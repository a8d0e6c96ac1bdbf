"""Tests of weftnet/host/firewall/."""
