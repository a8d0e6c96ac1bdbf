"""These records describe the allocator's state for status texts, reports and metrics.

Ref: docs/reference/scripting.md#ipam-status.
"""

from __future__ import annotations

import enum
from enum import Enum

import msgspec

from weftnet.base.names import PeerName
from weftnet.base.text import list_some
from weftnet.ipam.address import Cidr


class AllocatorState(Enum):
    """The state of the allocator. Each value is the text that status shows for the state."""

    IDLE = "idle"
    ELECTING = "awaiting consensus"
    OBSERVING = "priming"
    RUNNING = "ready"
    WAITING = "waiting for IP(s) to become available"
    UNREACHABLE = "all IP ranges owned by unreachable peers - use 'rmpeer' if they are dead"
    STOPPED = "shut down"

    @property
    def fact(self) -> str:
        """The text without Weave Net's advice, which is kept only for scripts that parse status."""
        return self.value.partition(" - ")[0]


class PaxosStatus(msgspec.Struct, frozen=True):
    """The state of the election that initialises the ring.

    - ``quorum`` is the number of votes needed; it is 0 before the election.
    - ``known_nodes`` is the number of nodes whose Paxos state this node knows.
    - ``voters`` are the nodes whose votes count, and ``missing`` are the other reachable peers.
    - ``unseen`` is the number of peers that are expected but not connected.
    - ``text`` is a line for the user; it is "" before the election.
    """

    elector: bool
    known_nodes: int
    quorum: int
    voters: tuple[PeerName, ...] = ()
    missing: tuple[PeerName, ...] = ()
    unseen: int = 0
    text: str = ""


class EntryStatus(msgspec.Struct, frozen=True, gc=False):
    """One piece of the ring. A piece that wraps around the end of the range appears as two.

    ``token`` is the first address of the piece. ``free`` is the number of free addresses that the
    owner has reported for the piece.
    """

    token: int
    size: int
    peer: PeerName
    nick: str
    is_known: bool
    version: int
    free: int = 0


class PeerShare(msgspec.Struct, frozen=True, gc=False):
    """The part of the range that one peer owns.

    ``reachable`` is true if the peer is in the topology or is this node.
    """

    peer: PeerName
    nick: str
    ip_count: int
    reachable: bool
    is_ourself: bool


class WaitReason(enum.Enum):
    """What a request waits for."""

    RING = enum.auto()
    RESPONSE = enum.auto()
    HOLD_DOWN = enum.auto()
    UNREACHABLE_PEER = enum.auto()
    DUPLICATE_NAME = enum.auto()
    EXHAUSTED = enum.auto()


class Waiting(msgspec.Struct, frozen=True):
    """A waiting request. ``ident`` is "" for ``weft prime``; ``cause`` is ``reason`` in words."""

    ident: str
    cause: str
    reason: WaitReason

    @property
    def stuck(self) -> bool:
        """True if the wait does not end by itself."""
        return self.reason not in (WaitReason.RING, WaitReason.RESPONSE, WaitReason.HOLD_DOWN)


class IpamStatus(msgspec.Struct, frozen=True):
    """Everything that ``/status``, ``/status/ipam`` and ``/report`` show.

    - ``paxos`` is None once there is a ring.
    - ``text`` is the line that ``/status`` shows.
    - ``active_ips`` is the number of addresses of the range that are in use on this host.
    - ``shares`` begins with this node; the other peers are sorted by name.
    - ``conflicts`` has a line for each address that is in use both here and on another host.
    - ``waiting`` has all waiting requests, beginning with those of ``weft prime``.
    - ``refusals`` are the reasons why this node refuses the rings of peers.
    """

    state: AllocatorState
    text: str
    paxos: PaxosStatus | None
    range: Cidr
    range_num_ips: int
    active_ips: int
    default_subnet: Cidr
    entries: tuple[EntryStatus, ...]
    shares: tuple[PeerShare, ...]
    pending_claims: tuple[tuple[str, Cidr], ...]
    pending_allocates: tuple[tuple[str, Cidr], ...]
    conflicts: tuple[str, ...] = ()
    waiting: tuple[Waiting, ...] = ()
    refusals: tuple[str, ...] = ()

    @property
    def stuck(self) -> list[str]:
        """Lines about waits that do not end by themselves: one for each cause, with the remedy."""
        causes: dict[str, list[str]] = {}
        for request in self.waiting:
            if request.stuck:
                causes.setdefault(request.cause, []).append(request.ident)
        return [
            f"{list_some(idents, 1)} {'waits' if len(idents) == 1 else 'wait'} for {cause}"
            for cause, idents in causes.items()
        ]


class IpamView(msgspec.Struct, frozen=True):
    """A snapshot of address allocation: its status and its counters.

    ``counters`` has the numbers of ignored messages and refused merges, by reason.
    """

    status: IpamStatus
    counters: dict[str, int]
    commits: int
    failures: int
