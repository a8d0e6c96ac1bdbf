"""Negotiates direct paths with other peers, and decides which paths may stay open.

A direct path lets the routers of two peers exchange UDP datagrams although they have no connection
in the mesh. Without such a path, other peers must relay their frames.
"""
