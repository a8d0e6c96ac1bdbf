"""Tests of weftnet/mesh/."""
