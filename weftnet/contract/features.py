"""Lists the features by which peers announce what they can do. Nodes never compare versions.

The comment on a feature begins with the first release that has it, and ends with what a node does
for a peer that lacks it. Weave Net lacks all of them.

The features of the first group are keys of the *feature map*, which the two ends of a connection
exchange in their handshake. The features of the second group are listed in a peer's *record*, its
description of itself, which gossip spreads to all peers
(:meth:`weftnet.mesh.interface.Mesh.offer`). Releases before 0.3.0 have no such record.

Ref: docs/protocol/mesh.md#features, docs/protocol/mesh.md#peer-information.
"""

from __future__ import annotations

import enum


class Feature(enum.StrEnum):
    """A feature, by its name on the wire."""

    # --- in the feature map of a connection ------------------------------------------------------

    #: 0.1.0. The value lists the peer's ciphers, separated by spaces. Without it, the peer counts
    #: as a Weave Net router, and encrypted datagrams use secretbox.
    CIPHERS = "WeftCiphers"
    #: 0.3.0. The peer sends datagrams over IPv6; its record lists the feature too. Without it, a
    #: connection over IPv6 is closed.
    IPV6 = "WeftIPv6"
    #: 0.4.0. The peer renews keys. Without it, a connection keeps its first keys.
    KEY_RENEWAL = "WeftKeyRenewal"
    #: 0.4.0. The peer suppresses duplicates of flooded frames. Without it, a node cannot use the
    #: old and the new routes at the same time, so a change of routes may lose frames.
    OVERLAP = "WeftOverlap"
    #: 0.4.0. The peer sends each change of its topology to all its neighbours. Without it, a node
    #: that receives such a change forwards the change to the peer's other neighbours too.
    UPDATES = "WeftUpdates"
    #: 0.4.0. The peer answers echo requests. Without it, only heartbeats detect a dead link.
    ECHO = "WeftEcho"
    #: 0.4.0. The peer accepts frames over TCP. Without it, a link has no fallback for blocked UDP.
    STREAMS = "WeftStream"
    #: 0.6.0. The peer has trusted subnets, and prefers a trusted connection to any other; its
    #: record lists the feature too. Without it, trust does not affect the choice of a connection.
    TRUSTED = "WeftTrusted"

    # --- in a peer's record ----------------------------------------------------------------------

    #: 0.3.0. The peer opens direct paths. Without it, frames to a distant peer are relayed.
    PATHS = "WeftPaths"
    #: 0.3.0. The peer may be part of a thin mesh, in which each node connects to only a few others.
    #: Without it, the peer keeps all its connections, and the nodes of a thin mesh dial it.
    THIN = "WeftThin"
    #: 0.3.0. The peer's router accepts directed frames, which are ARP requests or multicast sent
    #: only to the peers concerned. Without it, ARP requests and neighbour solicitations for the
    #: peer's addresses are flooded, and all multicast is flooded too.
    FLOODS = "WeftFloods"
    #: 0.4.0. The peer forwards gossip around a relay that has stalled (a *detour*). Without it, the
    #: peer takes no part in detours.
    DETOURS = "WeftDetours"
    #: 0.4.0. The peer's router answers pings. Without it, ``weft ping`` expects no reply.
    PING = "WeftPing"
    #: 0.4.0. The peer reads deltas of the IPAM ring. Without it, the peer gets the whole ring.
    RING_DELTAS = "WeftRing"
    #: 0.4.0. The peer replicates the records of networks by name. Without it, the peer only
    #: forwards these records, and listings name it as a host whose endpoints are missing.
    NETWORKS = "WeftNetworks"
    #: 0.4.0. The peer does not filter bridged frames, so every node warns that it breaks isolation.
    #: Without it, there is no such warning.
    UNFILTERED = "WeftUnfiltered"
    #: 0.4.0. The peer allocates no address that a Kubernetes Lease assigns to a pod. Without it, a
    #: node also claims each leased address from the address's owner in the IPAM ring.
    LEASES = "WeftLeases"
    #: 0.4.0. The peer's network policy understands gossip that a pod has released its address.
    #: Without it, a new pod starts only after the peer has confirmed the pod's address, and nodes
    #: also broadcast their hosts' addresses.
    WITHDRAWALS = "WeftWithdrawals"
    #: 0.5.0. The peer knows custom subnets, which lie outside the allocation range or the IPv6
    #: prefix. Without it, the node warns while any named network has such a subnet.
    CUSTOM_SUBNETS = "WeftSubnets"
    #: 0.5.0. The peer relays requests to join. Without it, the join tokens that the peer has issued
    #: stay valid after a host is revoked, so the response to a revocation names the peer if it is
    #: an admin.
    JOIN = "WeftJoin"
    #: 0.7.0. The peer disconnects a container whose address outside the range is in use elsewhere.
    #: Without it, a node does not yield such an address to the peer once it has announced it.
    DUPLICATES = "WeftDuplicates"
