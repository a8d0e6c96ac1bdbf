"""Tests of weftnet.containers.lasting; tests/runtimes has those with real runtimes."""
