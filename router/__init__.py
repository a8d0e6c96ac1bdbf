"""The router process: forwards frames between the bridge and other peers.

Peers, routes and keys come over the control link. Forwarding continues while that link is down.
"""
