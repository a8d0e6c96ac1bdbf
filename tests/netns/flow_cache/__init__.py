"""Tests that compare a network with the flow cache to a network without it."""
