"""Tests on a real Kubernetes: ``make test SUITE=kubernetes``."""
