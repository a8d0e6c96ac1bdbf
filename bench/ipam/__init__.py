"""Benchmarks of IPAM, the allocator of container addresses."""
