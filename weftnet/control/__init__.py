"""The control process of a node: its wiring, membership, and the link to the router.

No frame and no datagram passes through this process.
"""
