"""Tests of what a node reads from the Kubernetes API and writes to it."""
