"""Benchmarks of one node: its start, its replacement on a host, and short commands."""
