"""Collects the denied connections of all nodes, for ``weft policy watch`` and the web UI."""
