"""Tests of weftnet.containers.persistent; tests/runtimes has those with real runtimes."""
