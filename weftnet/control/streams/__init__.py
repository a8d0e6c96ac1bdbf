"""Frames over TCP: which connections get a stream, and the sockets for the router."""
