"""The records that the web UI shows: one node's view of its network at one moment.

All texts are fit for display: control characters that other routers chose are escaped already.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from enum import StrEnum
from ipaddress import IPv4Interface
from typing import Final

import msgspec

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.contract.members import Member
from weftnet.contract.warnings import NodeWarning

#: A path is slow if its latency is this many times the median of all paths, and at least SLOW_MS.
SLOW_TIMES: Final = 3
SLOW_MS: Final = 5.0
#: A path with this latency is slow whatever the others have.
SLOW_ANYWAY_MS: Final = 250.0
#: The range is nearly full if less than this part of it is free.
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

    ``key`` is the peer's name, or the address of a host that was never reached. ``degraded`` says
    what is wrong with the path, "" if nothing is. ``rtt_ms`` and ``traffic``, seen from this node,
    are None when they are not known. ``path`` are further properties of the connection, each with
    its name. ``owned`` and ``used`` count addresses. ``via`` is the key of the host that relays
    its frames, and ``via_name`` the name; for such a host, ``degraded`` says why its own connection
    is not used. ``release`` and ``encryption`` are "" if they are not known, and ``member`` is its
    entry in the member list.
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
    member: Member | None = None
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
        """The nickname with which the host has joined, if it has another now."""
        return self.member.nick_name if self.member and self.member.renamed_to else ""

    @property
    def is_direct(self) -> bool:
        """True if frames go there without a relay."""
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
    """A part of the address range: ``size`` addresses from the number ``start``, ``used`` in use.

    ``owner`` is the key of a host.
    """

    start: int
    size: int
    owner: str
    used: int


class Addresses(msgspec.Struct, frozen=True):
    """The address range as text, and its pieces in order; without a ring there are none.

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
        """Return the first and the last address of a piece, in the containers' first family."""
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

    ``hosts`` begins with this host. ``links`` are connections between other hosts, and ``gaps``
    pairs of them without one, as pairs of keys. Only the informative ones are there: those of the
    chosen host, the gaps of a nearly full mesh, the links of a small sparse one. ``records`` are
    the DNS names that a search found. ``addresses`` and ``containers`` are None if the node manages
    none. ``members`` sums up the member list, and is "" without host keys. ``former`` are the
    revoked and lapsed hosts that are not among ``hosts``.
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
    """Return the latency in milliseconds from which a path is slow, compared with all paths."""
    known = list(latencies_ms)
    if not known:
        return SLOW_ANYWAY_MS
    return min(SLOW_ANYWAY_MS, max(SLOW_MS, SLOW_TIMES * statistics.median_low(known)))


class DenialRow(msgspec.Struct, frozen=True):
    """A denied connection as texts; ``clock`` is in UTC."""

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
    """Some of the ``total`` denials of so many ``nodes``; none if ``locked`` for this reader.

    ``gaps`` are sentences about the nodes that are missing.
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
    """Some of the networks and endpoints of all hosts; ``unlisted`` hosts announce none."""

    networks: tuple[NetworkRow, ...]
    networks_total: int
    endpoints: tuple[EndpointRow, ...]
    endpoints_total: int
    #: A container on several networks has an endpoint on each.
    containers_total: int
    unlisted: tuple[str, ...] = ()
