"""Tests of weftnet/cli/."""
