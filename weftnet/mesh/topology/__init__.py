"""Peers, their connections, and the routes between them."""
