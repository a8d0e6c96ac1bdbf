"""Tests of weftnet/containers/runtimes/."""
