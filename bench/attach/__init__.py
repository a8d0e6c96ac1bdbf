"""Benchmarks of attaching containers to the overlay."""
