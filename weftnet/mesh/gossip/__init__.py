"""Gossip channels: their routing, the mesh's own channels, and services for new channels."""
