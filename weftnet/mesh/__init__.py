"""The mesh: TCP connections to other peers, gossip, and the topology. It carries no frames."""
