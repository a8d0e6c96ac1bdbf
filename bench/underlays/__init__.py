"""Benchmarks of the data path on underlays that refuse offloads, on this kernel and Debian's."""
