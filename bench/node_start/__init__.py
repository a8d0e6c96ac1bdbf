"""The cost of starting a node, and its memory afterwards."""
