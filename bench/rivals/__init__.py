"""The *rivals* with which the benchmarks compare encrypted Weftnet: wireguard-go and Nebula."""
