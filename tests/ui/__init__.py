"""Tests of the web UI: of its individual parts, and of the whole UI in a real browser."""
