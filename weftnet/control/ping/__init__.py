"""Implements ``weft ping``, which probes peers and containers, and explains a failure."""
