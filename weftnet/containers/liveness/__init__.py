"""Detects when containers end or restart, by querying the kernel and the container runtimes."""
