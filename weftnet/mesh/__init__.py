"""The mesh: TCP connections to other peers, gossip, and the topology. It forwards no frames."""
