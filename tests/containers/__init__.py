"""Tests of weftnet/containers/."""
