"""Faults of a host and its network: what goes on working, and how ``weft doctor`` names them."""
