"""Benchmarks of the cost of network policy with 1,000 policies and 5,000 pods."""
