"""Tests that run Kubernetes' own test suites on a cluster with our manifest."""
