"""Tests of reading a Weave Net router's state file, and of taking over from that router."""
