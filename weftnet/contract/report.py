"""Defines the report: the one record of a node's state, whose fields are its JSON keys.

The status texts, the tables of the commands, Go templates, the metrics and the web UI all render a
:class:`Report`. It has Weave Net's keys in Weave Net's order, followed by Weftnet's own. The rules
of :mod:`weftnet.contract.status` apply: a new field goes last, and has a default.

A section of a feature that is off is ``UNSET``, which is false, and which JSON leaves out. While no
router responds, the values that it would supply are empty or None. Texts that other peers have
chosen are not escaped.

Ref: docs/reference/scripting.md#report.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, Final, get_args

import msgspec
from msgspec import UNSET, UnsetType

from weftnet.contract.docker import DriverView
from weftnet.contract.members import MemberRecord
from weftnet.contract.status import (
    ConnectionRecord,
    ForwarderRecord,
    OfPeer,
    PeerPath,
    PeerRecord,
    Record,
    Restart,
)
from weftnet.contract.warnings import NodeWarning


class Rows[T](Sequence[T]):
    """A list that reads ``source`` when it is first used, so a request pays only for what it shows.

    In JSON an empty list is null, as in Weave Net, unless ``nullable`` is false.
    """

    def __init__(self, source: Iterable[T], *, nullable: bool = True) -> None:
        self._source, self._nullable = source, nullable

    @cached_property
    def _items(self) -> list[T]:
        return list(self._source)

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[T]:
        return iter(self._items)

    def __getitem__(self, index: Any) -> Any:
        return self._items[index]

    def as_json(self) -> list[T] | None:
        """Return the value that JSON has for the list."""
        return None if self._nullable and not self else self._items


NIL: Final[Rows[Any]] = Rows(())


class Router(Record, frozen=True, kw_only=True):
    """The node's part in the mesh. ``targets`` are the configured peers, as the user wrote them.

    The mesh fills in what it knows. The routes, and what the router process measures, are added
    when the report is built.
    """

    protocol: str = "weave"
    protocol_min_version: int
    protocol_max_version: int
    encryption: bool
    peer_discovery: bool
    name: str
    nick: str
    port: int
    peers: Rows[PeerRecord]
    unicast_routes: Rows[dict[str, str]] = NIL
    broadcast_routes: Rows[dict[str, Any]] = NIL
    connections: Rows[ConnectionRecord]
    termination_count: int = 0
    targets: Rows[str]
    overlay_diagnostics: dict[str, Any] | None = None
    trusted_subnets: tuple[str, ...] = ()
    interface: str | None = None
    capture_stats: dict[str, int] | None = None
    macs: Rows[dict[str, str]] = NIL
    macs_total: int = 0
    messages_ignored: int = 0
    unicasts_lost: int = 0
    #: The number of connections from addresses that may not join.
    refused_connections: int = 0
    #: By state, the number of ``connections``, and of the connections that all ``peers`` report.
    connection_states: dict[str, int] = msgspec.field(default_factory=dict)
    peer_connections: dict[str, int] = msgspec.field(default_factory=dict)
    #: The node connects to only a few of the peers.
    thin_mesh: bool = False
    limits_floods: bool = False
    #: The bridge and the router's port on it; None until the router is ready.
    bridge: str | None = None
    bridge_port: str | None = None
    offloads: str | None = None
    #: By peer name, the address at which a peer was last reached, and the release that it runs.
    remembered: dict[str, str] = msgspec.field(default_factory=dict)
    releases: dict[str, str] = msgspec.field(default_factory=dict)
    #: The names of the hosts whose absence is no fault.
    clients: tuple[str, ...] = ()


class RingEntry(Record, frozen=True):
    """A piece of the ring, which begins at the address ``token``."""

    token: str
    size: int
    peer: str
    nickname: str
    is_known_peer: bool
    version: int


class Ipam(Record, frozen=True):
    """Weave Net's section about IPAM. It gains keys only in a network with an IPv6 prefix."""

    paxos: Any
    range: str
    range_num_ips: int
    active_ips: int
    default_subnet: str
    entries: Rows[RingEntry]
    pending_claims: Rows[dict[str, Any]]
    pending_allocates: Rows[str]
    prefix6: str | UnsetType = UNSET
    range6: str | UnsetType = UNSET
    default_subnet6: str | UnsetType = UNSET
    ip_families: str | UnsetType = UNSET


class Share(OfPeer, frozen=True):
    """The number of addresses that a peer owns."""

    num_ips: int
    reachable: bool
    self: bool


class Allocator(Record, frozen=True):
    """What :class:`Ipam` lacks. ``free`` has the free addresses of each of its ``entries``."""

    status: str
    votes: str | None
    peers: Rows[Share]
    free: Rows[int]
    counters: dict[str, int]
    refused: dict[str, int]


class DnsEntry(Record, frozen=True):
    """A name at one address. ``tombstone`` is the time of its deletion, or 0."""

    hostname: str
    origin: str
    container_id: str
    address: str
    version: int
    tombstone: int


class Dns(Record, frozen=True):
    """Weave Net's section about DNS. It gains a key only if there are IPv6 entries."""

    domain: str
    upstream: Rows[str]
    address: str
    ttl: int
    entries: Rows[DnsEntry]
    entries6: list[DnsEntry] | UnsetType = UNSET


class Nameserver(Record, frozen=True):
    """What :class:`Dns` lacks. ``no_address`` says why the server has no address."""

    names: int
    own_names: int
    no_address: str | None
    counters: dict[str, int]


class Members(Record, frozen=True):
    """The member list; see :class:`weftnet.contract.members.MembersView`."""

    network: str
    locked: bool
    key: str
    counts: dict[str, int]
    tokens: int
    summary: str
    hosts: tuple[MemberRecord, ...] = ()


class Host(Record, frozen=True):
    """The host's addresses on the bridge. ``closed`` are those that are closed gateways."""

    exposed: tuple[str, ...]
    closed: tuple[str, ...]
    counters: dict[str, int]


class Report(Record, frozen=True, kw_only=True):
    """The state of a node at one moment."""

    ready: bool
    version: str
    version_check: dict[str, Any]
    router: Router
    ipam: Ipam | UnsetType = UNSET
    dns: Dns | UnsetType = UNSET
    docker_driver: DriverView | UnsetType = UNSET
    members: Members | UnsetType = UNSET
    #: Sections of Weave Net that are never present, but that a template may test for.
    proxy: UnsetType | None = UNSET
    plugin: UnsetType | None = UNSET
    warnings: list[str]
    warning_details: Rows[NodeWarning]
    client: bool
    pids: dict[str, int | None]
    uptime_seconds: float | None
    capture: str | None
    joins: dict[str, tuple[str, ...]] | None
    flow_cache: dict[str, Any] | None
    loops: str | None
    mtu: int | None
    bridge_repairs: int | None
    sequence: dict[str, int | None]
    counters: dict[str, int]
    drops: dict[str, Any]
    forwarders: Rows[ForwarderRecord]
    restarts: tuple[Restart, ...]
    #: The path to each other peer of the topology, and the forwarders of the direct paths.
    paths: Rows[PeerPath] = NIL
    path_forwarders: Rows[ForwarderRecord] = NIL
    #: The hosts that warnings are about, each with ``Name``, ``NickName`` and ``Code``.
    peer_warnings: Rows[dict[str, str]] = NIL
    allocator: Allocator | UnsetType = UNSET
    nameserver: Nameserver | UnsetType = UNSET
    host: Host | UnsetType = UNSET
    #: The numbers of the networks and containers of all hosts.
    all_hosts: dict[str, int] | UnsetType = UNSET
    #: The values of the metrics about containers and about network policy.
    attachments: dict[str, Any] | UnsetType = UNSET
    policy: dict[str, Any] | UnsetType = UNSET


def from_json(decoded: dict[str, Any]) -> Report:
    """Convert a decoded JSON report. Raises msgspec.ValidationError."""

    def rows(kind: Any, items: Any) -> Rows[Any]:
        return Rows(msgspec.convert(each, *get_args(kind)) for each in items or ())

    return msgspec.convert(decoded, Report, dec_hook=rows)
