"""Determines a node's peers, connections and routes from the mesh."""
