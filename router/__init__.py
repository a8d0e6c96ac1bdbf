"""The router: the process of a node that forwards frames between the bridge and other peers.

The node's other process, *control*, sends peers, routes and keys over the control link. The router
keeps forwarding while that link is down. Begin to read at :mod:`weftnet.router.daemon`, which
builds all other parts. docs/reference/glossary.md defines terms such as neighbour and sleeve.
"""
