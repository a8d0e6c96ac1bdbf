"""Clients of container runtimes, for the names, processes and state of their containers."""
