"""Tests with the oldest and newest supported nft, Python and Docker: ``make test-versions``."""
