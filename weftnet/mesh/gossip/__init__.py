"""Gossip between peers."""
