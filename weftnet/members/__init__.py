"""Membership by host keys: the signed member list, its replication, and joining by a token."""
