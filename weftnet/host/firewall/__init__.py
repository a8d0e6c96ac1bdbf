"""The node's rules in the host's packet filters."""
