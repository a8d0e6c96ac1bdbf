"""Benchmarks of encrypted traffic: the ciphers next to other tunnels, and host keys."""
