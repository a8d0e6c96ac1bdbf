"""The options that an allocator gets at its start."""

from __future__ import annotations

from enum import Enum
from typing import Final

import msgspec

from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr

#: The mesh's channel for the ring, the election and requests for space.
CHANNEL: Final = "IPallocation"


class Mode(Enum):
    """How the ring is initialised (``--ipalloc-init``)."""

    CONSENSUS = "consensus"  #: by an election among the peers, when the first address is needed
    SEED = "seed"  #: at once, among the peers that the user listed
    OBSERVER = "observer"  #: by the other peers; this one does not vote


class AllocatorOptions(msgspec.Struct, frozen=True):
    """The node's identity, its address range and the allocator's timers.

    ``uid`` is random for each process run, not 0, and the same as the mesh announces.
    ``default_subnet`` None means the whole universe. ``expected`` is the number of peers that the
    cluster starts with, this node included; 0 means that the number is guessed from the targets.
    ``seeds`` is used only with SEED. ``unix_now`` is the wall-clock time at construction, in
    seconds; it is sent to peers and not used otherwise.

    The timers are in seconds. ``reuse_delay_s``: the quarantine of a freed address, while another
    one is free. ``dead_retention_s``: a dead container's addresses are freed after this time.
    ``alone_delay_s``: the delay before the node seeds the ring alone, if it has targets and a
    quorum of 1, or has no targets but found addresses in use at its start. ``stale_s``: the
    hold-down of ranges from an old state file or from the list of seeds, unless a peer's ring
    arrives earlier; hosts that know this node reconnect within it. ``boot_delay_s``: how long a
    node without targets waits for such hosts before it seeds the ring alone.
    """

    name: PeerName
    nick: str
    uid: int
    universe: Cidr
    default_subnet: Cidr | None = None
    mode: Mode = Mode.CONSENSUS
    expected: int = 0
    seeds: tuple[PeerName, ...] = ()
    unix_now: int = 0
    reuse_delay_s: float = 60.0
    dead_retention_s: float = 30.0
    alone_delay_s: float = 30.0
    stale_s: float = 8.0
    boot_delay_s: float = 0.0
    #: The node runs on Kubernetes, where freed addresses rest.
    in_cluster: bool = False


class KnownPeer(msgspec.Struct, frozen=True):
    """A reachable peer, over any number of hops."""

    name: PeerName
    nick: str
    uid: int
