"""The control process of a node: membership, routes and the HTTP API.

No frame and no datagram passes through this process.
"""
