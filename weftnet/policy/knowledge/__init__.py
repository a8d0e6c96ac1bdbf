"""A node's knowledge about the cluster: from its API, from peers, and from the last run."""
