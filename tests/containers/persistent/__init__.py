"""Tests of weftnet/containers/persistent/. The tests with real runtimes are in tests/runtimes."""
