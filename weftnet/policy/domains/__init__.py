"""Egress rules with ``domainNames``: a pod may reach the addresses that it has resolved by DNS."""
