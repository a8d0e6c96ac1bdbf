"""Tests of weftnet/host/lans/."""
