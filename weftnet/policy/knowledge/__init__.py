"""A node's view of the cluster: from the API, from peers, and from the last run."""
