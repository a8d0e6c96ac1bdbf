"""Containers on the network: their interfaces, addresses and records."""
