"""What a node knows about the cluster: from the API server, from gossip, and from its last run."""
