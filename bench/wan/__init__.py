"""Benchmarks of the router on WAN links that are slow, distant, lossy or changing.

Kernel VXLAN and wireguard-go are measured for comparison.
"""
