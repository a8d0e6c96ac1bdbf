"""Tests of weftnet/cli/launch/."""
