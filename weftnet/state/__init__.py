"""The node's persistent state."""
