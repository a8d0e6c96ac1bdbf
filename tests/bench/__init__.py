"""Tests of the benchmarks, and of how they evaluate and publish their measurements."""
