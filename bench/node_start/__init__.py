"""A benchmark of the cost of starting a node, and of the node's memory afterwards."""
