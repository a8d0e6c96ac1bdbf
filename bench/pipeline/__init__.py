"""Benchmarks of the router's whole pipeline, from a fake TAP to a fake UDP socket and back."""
