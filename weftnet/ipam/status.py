"""Plain records of the allocator's state, for status texts, reports and metrics.

Source of truth: docs/reference/scripting.md#ipam-status.
"""

from __future__ import annotations

import enum
from enum import Enum

import msgspec

from weftnet.base.names import PeerName
from weftnet.base.text import list_some
from weftnet.ipam.address import Cidr


class State(Enum):
    """The state of the allocator. The value is the word that status shows, where there is one."""

    IDLE = "idle"
    ELECTING = "awaiting consensus"
    OBSERVING = "priming"
    RUNNING = "ready"
    WAITING = "waiting for IP(s) to become available"
    UNREACHABLE = "all IP ranges owned by unreachable peers - use 'rmpeer' if they are dead"
    STOPPED = "shut down"

    @property
    def fact(self) -> str:
        """The value without Weave Net's advice, which only scripts that read status still need."""
        return self.value.partition(" - ")[0]


class PaxosStatus(msgspec.Struct, frozen=True):
    """The state of the election.

    ``quorum`` is 0 before the election. ``known_nodes`` is the number of nodes whose claims are
    known. ``voters`` are the nodes that have voted and count, ``missing`` the other reachable
    peers, and ``unseen`` is the number of peers that are expected and not connected. ``text`` is a
    line for the user, "" before the election.
    """

    elector: bool
    known_nodes: int
    quorum: int
    voters: tuple[PeerName, ...] = ()
    missing: tuple[PeerName, ...] = ()
    unseen: int = 0
    text: str = ""


class EntryStatus(msgspec.Struct, frozen=True, gc=False):
    """One piece of the ring; a piece that wraps appears as two.

    ``free`` is the number of free addresses in it that the owner has reported.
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
    """A waiting request: its ident, "" for ``weft prime``, and its reason, also in words."""

    ident: str
    cause: str
    reason: WaitReason

    @property
    def stuck(self) -> bool:
        """True if the wait does not end by itself."""
        return self.reason not in (WaitReason.RING, WaitReason.RESPONSE, WaitReason.HOLD_DOWN)


class IpamStatus(msgspec.Struct, frozen=True):
    """Everything that ``/status``, ``/status/ipam`` and ``/report`` show.

    ``paxos`` is None once there is a ring. ``active_ips`` is the number of addresses of the range
    in use here. ``shares`` begins with this node; the others are sorted by name. ``text`` is the
    line of ``/status``. ``conflicts`` are lines for the user: addresses in use whose claim was
    denied, and duplicate addresses outside the range. ``refusals`` are the reasons why rings of
    peers are refused. ``waiting`` are all waiting requests, primes first.
    """

    state: State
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
        for one in self.waiting:
            if one.stuck:
                causes.setdefault(one.cause, []).append(one.ident)
        return [
            f"{list_some(idents, 1)} {'waits' if len(idents) == 1 else 'wait'} for {cause}"
            for cause, idents in causes.items()
        ]

    @property
    def unreachable_count(self) -> int:
        """Number of peers that own space and are not in the topology."""
        return sum(not share.reachable for share in self.shares)

    @property
    def unreachable_percentage(self) -> float:
        """Share of the range that unreachable peers own, from 0 to 100."""
        lost = sum(share.ip_count for share in self.shares if not share.reachable)
        return 100 * lost / self.range_num_ips


class IpamView(msgspec.Struct, frozen=True):
    """A snapshot of address allocation: its status and its counters.

    ``counters`` are the messages ignored and merges refused, by reason.
    ``gateways`` are addresses removed from the bridge that containers still use as their gateway.
    """

    status: IpamStatus
    counters: dict[str, int]
    commits: int
    failures: int
    gateways: tuple[Cidr, ...] = ()
