"""Faults of a host, under which its running containers have to keep their network."""
