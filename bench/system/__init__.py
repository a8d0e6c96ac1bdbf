"""Benchmarks of whole nodes in the lab, compared with raw veth and kernel VXLAN in the same run."""
