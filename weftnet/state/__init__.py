"""The file in which a node keeps its state."""
