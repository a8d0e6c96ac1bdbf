"""Policies as nftables rules: compiled, installed and repaired."""
