"""IP address management (IPAM) without a central database.

The nodes share one IPv4 network, the *allocation range*, which the code calls the ``universe``. The
*ring* divides that range into *pieces*, and records which peer owns each piece. A node allocates
from its own pieces. When they are full, it asks another peer to *donate* free addresses. Each
address is allocated to an *ident*, such as a container's ID.

``service`` is the interface for the rest of the node. It runs the request objects of ``allocate``,
``claim`` and ``requests`` on the ``allocator``; all of these are sans-IO. ``ring`` has the
replicated table and the consensus that initialises it.

Ref: docs/protocol/addresses.md#design.
"""
