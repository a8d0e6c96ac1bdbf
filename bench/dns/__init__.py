"""Benchmarks of the DNS server for container names, compared with dnsmasq."""
