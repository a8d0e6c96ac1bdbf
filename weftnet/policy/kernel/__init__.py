"""Compiles network policies to nftables rules, installs the rules, and repairs them."""
