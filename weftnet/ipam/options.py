"""This module defines the options that IPAM's allocator gets at its start."""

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
    SEED = "seed"  #: at the start, by dividing the range among the peers that the user listed
    OBSERVER = "observer"  #: by the other peers, without a vote of this node


class AllocatorOptions(msgspec.Struct, frozen=True):
    """The node's identity, its address range and the allocator's timers.

    - ``uid`` is the random, non-zero ID of this process run, which the mesh announces too.
    - ``universe`` is the allocation range. If ``default_subnet`` is None, the whole range is used.
    - ``expected`` is the number of peers that the cluster starts with, including this node. If it
      is 0, the number is guessed from the configured peers.
    - ``seeds`` are the peers among which mode SEED divides the range.
    - ``unix_now`` is the wall-clock time at construction, in seconds. It is only sent to peers.

    The timers are in seconds:

    - ``reuse_delay_s``: how long a freed address is not reused, provided that another one is free.
    - ``dead_retention_s``: how long a dead container keeps its addresses.
    - ``alone_delay_s``: how long the node waits before it seeds the ring alone. This applies if it
      has configured peers but a quorum of 1, or has none but found addresses in use at its start.
    - ``stale_s``: how long the node does not allocate from the ranges that it owns according to its
      state file or to ``seeds``. The wait ends early when a peer's ring arrives. Hosts that know
      this node reconnect within this time.
    - ``boot_delay_s``: how long a node without configured peers waits for hosts that know it,
      before it seeds the ring alone.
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
    #: True on Kubernetes, where every freed address has a cooldown (``allocator/cooldown.py``).
    in_cluster: bool = False


class KnownPeer(msgspec.Struct, frozen=True):
    """A peer that this node can reach, directly or through other peers."""

    name: PeerName
    nick: str
    uid: int
