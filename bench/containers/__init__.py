"""Benchmarks of the start of containers: by weft attach, by Docker and by CNI."""
