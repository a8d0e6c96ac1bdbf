"""The records that the web UI shows: one node's view of its network at one moment.

All texts are safe to display: control characters in texts from other routers are already escaped.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from enum import StrEnum
from ipaddress import IPv4Interface
from typing import Final

import msgspec

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.contract.members import MemberRecord
from weftnet.contract.warnings import NodeWarning

#: A path is slow if its latency is this many times the median of all paths, and at least SLOW_MS.
SLOW_TIMES: Final = 3
SLOW_MS: Final = 5.0
#: A path with this latency is slow regardless of the other paths.
SLOW_ANYWAY_MS: Final = 250.0
#: The range is nearly full if less than this fraction of it is free.
SCARCE: Final = 0.1


class State(StrEnum):
    """The state of a host as this node sees it."""

    HERE = "this host"
    CONNECTED = "connected"
    PENDING = "not connected yet"
    SILENT = "not responding"
    DIRECT = "direct path"
    RELAYED = "relayed"
    IDLE = "idle"
    UNREACHABLE = "unreachable"
    FORMER = "no longer a member"


class Level(StrEnum):
    """The urgency of something that is shown. The value is its class in the style sheet."""

    GOOD = "good"
    WARN = "warn"
    BAD = "bad"


class Traffic(msgspec.Struct, frozen=True):
    """Bits per second, sent and received by the host or container that has this traffic."""

    sent: float
    received: float

    @property
    def total(self) -> float:
        """Bits per second in both directions."""
        return self.sent + self.received


class Host(msgspec.Struct, frozen=True):
    """A host of the network.

    Attributes:
        key: the peer's name, or the address of a host that was never reached.
        degraded: what is wrong with the path, or "". For a relayed host, this is the reason why
            its own connection is not used.
        rtt_ms: the round-trip time from this node, or None if it is unknown.
        traffic: the traffic between the host and this node, or None if it is unknown.
        path: further properties of the connection, as pairs of name and value.
        owned: the number of addresses in the host's parts of the range.
        used: how many of those addresses are allocated.
        via: the key of the host that relays this host's frames. ``via_name`` is the relay's name.
        release: the host's release, or "" if it is unknown.
        encryption: how the traffic is encrypted, or "" if that is unknown.
        member: the host's entry in the member list.
    """

    key: str
    name: str
    state: State
    address: str = ""
    degraded: str = ""
    rtt_ms: float | None = None
    slow: bool = False
    traffic: Traffic | None = None
    path: tuple[tuple[str, str], ...] = ()
    owned: int = 0
    used: int = 0
    via: str = ""
    via_name: str = ""
    release: str = ""
    encryption: str = ""
    member: MemberRecord | None = None
    #: UDP from the host has stopped on a connection that had worked.
    is_silent: bool = False

    @property
    def condition(self) -> str:
        """The state in words, with the relay and the fault."""
        if self.state is State.RELAYED:
            since = f", since {self.degraded}" if self.degraded else ""
            return f"reached through {self.via_name}{since}"
        state = self.state.value + (", slow" if self.slow else "")
        return f"{state}: {self.degraded}" if self.degraded else state

    @property
    def former_name(self) -> str:
        """The nickname under which the host joined, if it has been renamed since. Otherwise ""."""
        return self.member.nick_name if self.member and self.member.renamed_to else ""

    @property
    def is_direct(self) -> bool:
        """True if frames reach the host without a relay."""
        return self.state in (State.CONNECTED, State.DIRECT)

    @property
    def level(self) -> Level:
        """The urgency of the host's state."""
        if self.state is State.UNREACHABLE:
            return Level.BAD
        if self.state in (State.PENDING, State.SILENT) or self.slow or self.degraded:
            return Level.WARN
        return Level.GOOD


class Piece(msgspec.Struct, frozen=True):
    """A part of the allocation range: ``size`` addresses from the IPv4 address ``start``.

    ``owner`` is the key of the host that owns the part. ``used`` counts its allocated addresses.
    """

    start: int
    size: int
    owner: str
    used: int


class Addresses(msgspec.Struct, frozen=True):
    """The allocation range and its pieces in order.

    There are no pieces until the peers have divided the range among themselves.

    ``status`` is the state of the allocation in words, ``waiting`` the number of requests on this
    host that wait for a free address.
    """

    range: str
    size: int
    status: str
    pieces: tuple[Piece, ...] = ()
    waiting: int = 0
    plan: AddressPlan = IPV4_ONLY

    @property
    def used(self) -> int:
        """Number of addresses in use."""
        return sum(piece.used for piece in self.pieces)

    def describe(self, piece: Piece) -> str:
        """Return "FIRST-LAST" for a piece, in the address family that containers get first."""
        ends = (IPv4Interface(each) for each in (piece.start, piece.start + piece.size - 1))
        return "-".join(str(self.plan.addresses(each)[0].ip) for each in ends)


class Container(msgspec.Struct, frozen=True):
    """An interface of a container on this host. ``name`` is for people, ``ident`` its id."""

    ident: str
    name: str
    interface: str
    addresses: tuple[str, ...]
    traffic: Traffic | None = None


class Record(msgspec.Struct, frozen=True):
    """A DNS name of the network, with its address and the key of the host that registered it."""

    name: str
    address: str
    host: str


class Overview(msgspec.Struct, frozen=True):
    """One node's view of its network.

    Attributes:
        hosts: all hosts, beginning with this host.
        links: pairs of keys of other hosts that are connected. Only the informative pairs are
            listed: those of the selected host, or all if the mesh is small and sparse.
        gaps: pairs of keys of other hosts that are not connected, if the mesh is nearly full.
        records: the DNS names that a search found.
        addresses: the allocation range, or None if the node allocates no addresses.
        containers: this host's containers, or None if the node manages none.
        members: a summary of the member list, or "" if the network has no host keys.
        former: the hosts whose membership was revoked or has lapsed, and that ``hosts`` lacks.
    """

    version: str
    ready: bool
    hosts: tuple[Host, ...]
    links: frozenset[tuple[str, str]] = frozenset()
    gaps: frozenset[tuple[str, str]] = frozenset()
    records: tuple[Record, ...] = ()
    warnings: tuple[NodeWarning, ...] = ()
    addresses: Addresses | None = None
    containers: tuple[Container, ...] | None = None
    members: str = ""
    former: tuple[Host, ...] = ()

    @property
    def here(self) -> Host:
        """The host that this view belongs to."""
        return self.hosts[0]

    def host(self, key: str) -> Host | None:
        """Return the host with this key, None if there is none."""
        return next((host for host in (*self.hosts, *self.former) if host.key == key), None)

    def free(self, *, unreachable: bool = False) -> int:
        """Count the free addresses of reachable hosts, or those of ``unreachable`` ones.

        The first and the last address of the range are never allocated.
        """
        if self.addresses is None or not self.addresses.pieces:
            return 0
        gone = {host.key for host in self.hosts if host.state is State.UNREACHABLE}
        pieces = self.addresses.pieces
        ends = (pieces[0].owner, pieces[-1].owner)
        counted = sum(
            piece.size - piece.used for piece in pieces if (piece.owner in gone) is unreachable
        )
        return max(0, counted - sum((owner in gone) is unreachable for owner in ends))

    @property
    def range_level(self) -> Level:
        """The urgency of the address range's state: bad when a request gets no address."""
        known = self.addresses
        if known is None or not known.pieces:
            return Level.GOOD
        if known.waiting or not (free := self.free()):
            return Level.BAD
        return Level.WARN if free < SCARCE * known.size else Level.GOOD


def slow_from(latencies_ms: Iterable[float]) -> float:
    """Return the latency in ms at which a path counts as slow, given the latencies of all paths."""
    known = list(latencies_ms)
    if not known:
        return SLOW_ANYWAY_MS
    return min(SLOW_ANYWAY_MS, max(SLOW_MS, SLOW_TIMES * statistics.median_low(known)))


class DenialRow(msgspec.Struct, frozen=True):
    """One connection that network policy denied, formatted for display. ``clock`` is in UTC."""

    number: int
    clock: str
    node: str
    source: str
    destination: str
    service: str
    verdict: str
    reason: str
    audited: bool


class DenialList(msgspec.Struct, frozen=True):
    """The connections that network policy denied, as shown in the web UI.

    ``rows`` is a selection from the ``total`` denials, which were collected from ``nodes`` nodes.
    ``gaps`` are sentences about the nodes that are missing. ``locked`` is true if this viewer may
    not see denials, and there are then no rows.
    """

    rows: tuple[DenialRow, ...] = ()
    total: int = 0
    nodes: int = 0
    gaps: tuple[str, ...] = ()
    locked: bool = False


class NetworkRow(msgspec.Struct, frozen=True):
    """A network with the names of its hosts, and the number of its containers."""

    name: str
    kind: str
    subnets: tuple[str, ...]
    hosts: tuple[str, ...]
    containers: int


class EndpointRow(msgspec.Struct, frozen=True):
    """A container on a network. ``host`` is the key of its host."""

    ident: str
    name: str
    network: str
    host: str
    host_name: str
    addresses: tuple[str, ...]


class NetworkList(msgspec.Struct, frozen=True):
    """A selection from the networks and endpoints of all hosts, with the totals.

    ``unlisted`` names the hosts that do not announce their endpoints, as with Weave Net.
    """

    networks: tuple[NetworkRow, ...]
    networks_total: int
    endpoints: tuple[EndpointRow, ...]
    endpoints_total: int
    #: A container on several networks has an endpoint on each.
    containers_total: int
    unlisted: tuple[str, ...] = ()
