"""Tests of how running nodes forward frames."""
