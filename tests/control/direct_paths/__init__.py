"""Tests of the negotiation of direct paths."""
