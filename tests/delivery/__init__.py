"""Tests that install each release artifact as a user would: ``make test SUITE=delivery``."""
