"""Lists the features by which peers announce what they can do. Nodes never compare versions.

Weave Net lacks all features. Most fallbacks therefore only ask whether a peer runs Weftnet: a
neighbour does if its feature map has ``CIPHERS``, and any peer does if it has a record. The other
features depend on a node's options or its place. The comment on such a feature ends with what a
node does for a peer that lacks it.

The features of the first group are keys of the *feature map*, which the two ends of a connection
exchange in their handshake. The features of the second group are listed in a peer's *record*, its
description of itself, which gossip spreads to all peers
(:meth:`weftnet.mesh.interface.Mesh.offer`).

Ref: docs/protocol/mesh.md#features, docs/protocol/mesh.md#peer-information.
"""

from __future__ import annotations

import enum
from typing import Final


class Feature(enum.StrEnum):
    """A feature, by its name on the wire."""

    # --- in the feature map of a connection ------------------------------------------------------

    #: The value lists the peer's ciphers, separated by spaces. Without it, the peer counts as a
    #: Weave Net router: encrypted datagrams use secretbox, only heartbeats detect a dead link, old
    #: and new routes never overlap, and its topology changes are forwarded to its other neighbours.
    CIPHERS = "WeftCiphers"
    #: The peer answers echo requests. A peer with ``CIPHERS`` but without it is refused as too old.
    ECHO = "WeftEcho"
    #: The peer sends datagrams over IPv6. Without it, a connection over IPv6 is closed.
    IPV6 = "WeftIPv6"
    #: The peer renews keys. Without it, a connection keeps its first keys.
    KEY_RENEWAL = "WeftKeyRenewal"
    #: The peer accepts frames over TCP. Without it, a link has no fallback for blocked UDP.
    STREAMS = "WeftStream"
    #: The peer has trusted subnets, and prefers a trusted connection to any other; its record lists
    #: the feature too. Without it, trust does not affect the choice of a connection.
    TRUSTED = "WeftTrusted"

    # --- in a peer's record ----------------------------------------------------------------------

    #: The peer opens direct paths. Without it, frames to a distant peer are relayed.
    PATHS = "WeftPaths"
    #: The peer may be part of a thin mesh, in which each node connects to only a few others.
    #: Without it, the peer keeps all its connections, and the nodes of a thin mesh dial it.
    THIN = "WeftThin"
    #: The peer reads deltas of the IPAM ring. Without it, the peer gets the whole ring.
    RING_DELTAS = "WeftRing"
    #: The peer replicates the records of networks by name. Without it, the peer only forwards these
    #: records, and listings name it as a host whose endpoints are missing.
    NETWORKS = "WeftNetworks"
    #: The peer does not filter bridged frames, so every node warns that it breaks isolation.
    #: Without it, there is no such warning.
    UNFILTERED = "WeftUnfiltered"
    #: The peer allocates no address that a Kubernetes Lease assigns to a pod. Without it, a node
    #: also claims each leased address from the address's owner in the IPAM ring.
    LEASES = "WeftLeases"
    #: The peer disconnects a container whose address outside the range is in use elsewhere. Without
    #: it, a node does not yield such an address to the peer once it has announced it.
    DUPLICATES = "WeftDuplicates"


#: The features that every node announces, and that only a node of 0.6.0 reads. Without them, such a
#: node would use its fallbacks for Weave Net, delay the start of pods, and refuse relayed joins.
FIXED_IN_MAP: Final = ("WeftOverlap", "WeftUpdates")
FIXED_IN_RECORD: Final = (
    "WeftDetours",
    "WeftFloods",
    "WeftJoin",
    "WeftPing",
    "WeftSubnets",
    "WeftWithdrawals",
)
