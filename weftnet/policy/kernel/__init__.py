"""Policies as nftables rules: compiled, installed, watched, and their refusals reported."""
