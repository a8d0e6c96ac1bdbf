"""Determines a node's peers, connections and routes, either from the mesh or from a peers file."""
