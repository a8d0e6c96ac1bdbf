"""``weft ping``: probes of peers and containers, and the likely cause of a failure."""
