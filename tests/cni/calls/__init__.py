"""Tests that call the CNI plugins as a runtime does, against a real CNI service."""
