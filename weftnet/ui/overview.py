"""Joins the parts of a node's report by host, which is how the web UI shows them.

Every fact stays in the report's own records. The web UI adds only the data rates, and its judgement
of which paths are slow.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from ipaddress import IPv4Address
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.ip import split_host_port
from weftnet.base.text import printable
from weftnet.contract.members import MemberRecord, by_name
from weftnet.contract.networks import NetworkList
from weftnet.contract.report import Report
from weftnet.contract.status import ConnectionRecord, DirectPath, PeerPath, RouteKind, faults_of
from weftnet.contract.warnings import WarningCode
from weftnet.ui.meter import Traffic

#: A path is slow if its latency is this many times the median of all paths, and at least SLOW_MS.
SLOW_TIMES: Final = 3
SLOW_MS: Final = 5.0
#: A path with this latency is slow regardless of the other paths.
SLOW_ANYWAY_MS: Final = 250.0


class State(StrEnum):
    """The state of a host: that of its connection, of its path, or of its former membership."""

    HERE = "this host"
    CONNECTED = "connected"
    CONNECTING = "connecting"
    PENDING = "pending"
    DIRECT = "direct"
    RELAYED = "relayed"
    IDLE = "idle"
    UNREACHABLE = "unreachable"
    LAPSED = "lapsed"
    REVOKED = "revoked"


class Level(StrEnum):
    """The urgency of something that is shown, worst first. The value is its class in CSS."""

    BAD = "bad"
    WARN = "warn"
    GOOD = "good"


class Host(msgspec.Struct, frozen=True):
    """The report's records about one host.

    ``key`` is the peer name, or the address of a target at which no peer is known. ``link`` is the
    host's connection or direct path, or else the target that the node dials for it. ``traffic`` is
    the traffic on that link, and None while frames take another route.
    """

    key: str
    name: str
    state: State
    address: str = ""
    link: ConnectionRecord | DirectPath | None = None
    path: PeerPath | None = None
    member: MemberRecord | None = None
    traffic: Traffic | None = None
    slow: bool = False

    @property
    def is_direct(self) -> bool:
        """True if frames reach the host without a relay."""
        return self.state in (State.CONNECTED, State.DIRECT)

    @property
    def is_absent(self) -> bool:
        """True if frames cannot reach the host."""
        return self.state in (State.UNREACHABLE, State.LAPSED, State.REVOKED)

    @property
    def rtt_ms(self) -> float | None:
        """The round-trip time from this node; None unless it is measured on the route in use."""
        return self.link.rtt_ms if self.link and self.is_direct else None

    @property
    def fault(self) -> str:
        """What is wrong with the host's link, in the words of ``weft status connections``.

        The lack of the fast path does not count, since many kernels and peers have none.
        """
        if isinstance(self.link, ConnectionRecord) and self.link.name is None:
            return self.link.error or ""
        return "; ".join(faults_of(replace(self.link, not_fast=None))) if self.link else ""

    @property
    def relay(self) -> str:
        """The name of the next hop, or "" if frames are not relayed."""
        return printable(self.path.via_nick or self.path.via or "") if self.path else ""

    @property
    def brief(self) -> str:
        """The state in words, with the relay."""
        if self.state is State.RELAYED:
            return f"relayed by {self.relay}"
        return self.state + (", slow" if self.slow else "")

    @property
    def condition(self) -> str:
        """The state in words, with the relay and the fault."""
        return f"{self.brief}: {self.fault}" if self.fault else self.brief

    @property
    def former_name(self) -> str:
        """The nickname under which the host joined, if it has been renamed since. Otherwise ""."""
        return self.member.nick_name if self.member and self.member.renamed_to else ""

    @property
    def level(self) -> Level:
        """The urgency of the host's state."""
        if self.is_absent:
            return Level.BAD
        is_faulty = self.state is State.CONNECTING or self.slow or self.fault
        return Level.WARN if is_faulty else Level.GOOD

    @property
    def classes(self) -> str:
        """The classes that give the host its look in the picture."""
        return f"{self.level} {'unreachable' if self.is_absent else self.state.name.lower()}"


class Piece(msgspec.Struct, frozen=True):
    """``size`` addresses of the range from the IPv4 address ``start``, with their owner's key."""

    start: int
    size: int
    owner: str
    used: int


class Container(msgspec.Struct, frozen=True):
    """An interface of a container on this host. ``name`` is for people, ``ident`` its ID."""

    ident: str
    name: str
    interface: str
    addresses: tuple[str, ...]
    traffic: Traffic | None = None


class DenialList(msgspec.Struct, frozen=True):
    """A selection from the ``total`` connections that network policy denied on ``nodes`` nodes.

    A row has the denial's number, whether it was only audited, and its cells. ``gaps`` are
    sentences about the nodes that are missing. ``locked`` means that this viewer may see no rows.
    """

    rows: Sequence[tuple[int, bool, Sequence[str]]] = ()
    total: int = 0
    nodes: int = 0
    gaps: Sequence[str] = ()
    locked: bool = False


class Overview:
    """A report, with its hosts and the pieces of its range in the order in which they are shown.

    ``hosts`` begins with this host. ``former`` are the former members that own no addresses.
    ``containers``, ``networks`` and ``denials`` are None on a node that lacks the feature.
    """

    def __init__(
        self,
        report: Report,
        traffic: Mapping[str, Traffic],
        containers: Sequence[Container] | None = None,
        networks: NetworkList | None = None,
        denials: DenialList | None = None,
    ) -> None:
        self.report = report
        self.containers, self.networks, self.denials = containers, networks, denials
        self.pieces = sorted(_pieces(report), key=lambda each: each.start)
        #: By host, the number of addresses that it owns, and of those that are in use.
        self.owned: Counter[str] = Counter()
        self.used: Counter[str] = Counter()
        for piece in self.pieces:
            self.owned[piece.owner] += piece.size
            self.used[piece.owner] += piece.used
        self.by_key = {host.key: host for host in _hosts(report, traffic)}
        self.hosts: list[Host] = []
        self.former: list[Host] = []
        for host in self.by_key.values():
            is_former = host.state in (State.LAPSED, State.REVOKED) and not self.owned[host.key]
            (self.former if is_former else self.hosts).append(host)
        self.here = self.hosts[0]

    def release(self, host: Host) -> str:
        """Return the release that a host runs, or "" if that is unknown."""
        releases = self.report.router.releases
        return self.report.version if host is self.here else releases.get(host.key, "")

    def is_reachable(self, key: str) -> bool:
        """Return whether frames can reach the host with this key."""
        return key in self.by_key and not self.by_key[key].is_absent

    def free(self, *, reachable: bool = True) -> int:
        """Count the free addresses of the hosts that are reachable, or of those that are not.

        The first and the last address of the range are never allocated.
        """
        pieces = [each for each in self.pieces if self.is_reachable(each.owner) is reachable]
        ends = sum(each in pieces for each in (*self.pieces[:1], *self.pieces[-1:]))
        return max(0, sum(each.size - each.used for each in pieces) - ends)

    @property
    def range_level(self) -> Level:
        """The urgency of the address range's state: bad when a request gets no address."""
        ipam, codes = self.report.ipam, {each.code for each in self.report.warning_details}
        if ipam and self.pieces and (ipam.pending_allocates or not self.free()):
            return Level.BAD
        return Level.WARN if WarningCode.ADDRESSES_LOW in codes else Level.GOOD


def slow_from(latencies_ms: Iterable[float]) -> float:
    """Return the latency in ms at which a path counts as slow, given the latencies of all paths."""
    known = list(latencies_ms) or [SLOW_ANYWAY_MS]
    return min(SLOW_ANYWAY_MS, max(SLOW_MS, SLOW_TIMES * statistics.median_low(known)))


def _pieces(report: Report) -> Iterator[Piece]:
    if report.ipam and report.allocator:
        for each, free in zip(report.ipam.entries, report.allocator.free, strict=True):
            yield Piece(int(IPv4Address(each.token)), each.size, each.peer, each.size - free)


def _hosts(report: Report, traffic: Mapping[str, Traffic]) -> Iterator[Host]:
    """Yield this host, the peers of the mesh, the absent hosts, and the targets without a peer."""
    router = report.router
    members = by_name(report.members.hosts if report.members else ())
    seen_at = (one for peer in router.peers for one in peer.connections if one.name == router.name)
    address = split_host_port(next((one.address for one in seen_at), ""))[0]
    name = printable(router.nick) or router.name
    yield Host(router.name, name, State.HERE, address, member=members.get(router.name))

    paths = {each.name: each for each in report.paths}
    nicks = {key: each.current_nick for key, each in members.items()}
    owners = report.allocator.peers if report.allocator else ()
    nicks |= {each.name: each.nick or nicks.get(each.name, "") for each in owners}
    nicks = {key: nick for key, nick in nicks.items() if key not in (router.name, *router.clients)}
    nicks |= {key: each.nick for key, each in paths.items()}
    remembered = {address: key for key, address in router.remembered.items()}
    links: dict[str, ConnectionRecord] = {}
    for each in router.connections:
        key = each.name or each.likely_name or remembered.get(each.address, "")
        if each.name:
            links[key] = each
        elif key in nicks:
            links.setdefault(key, each)
        elif key not in router.clients:
            links[each.address], nicks[each.address] = each, each.address
    slow_ms = slow_from(each.rtt_ms for each in router.connections if each.rtt_ms)
    for key, nick in nicks.items():
        path, member, dialled = paths.get(key), members.get(key), links.get(key)
        state = _state(key, dialled, path, member)
        link = path.path if path and state is State.DIRECT else dialled
        # Show no port, because that of an inbound connection is ephemeral.
        address = split_host_port(link.address if link else router.remembered.get(key, ""))[0]
        if path and path.via and not (dialled and dialled.name):
            link = None  # Behind a NAT, a target that fails is normal.
        host = Host(key, printable(nick) or key, state, address, link, path, member)
        if host.is_direct:
            slow = (host.rtt_ms or 0) >= slow_ms
            host = replace(host, traffic=traffic.get(key), slow=slow)
        yield host


def _state(
    key: str, link: ConnectionRecord | None, path: PeerPath | None, member: MemberRecord | None
) -> State:
    if path is None and member and member.role.is_former:
        return State(member.role.value)
    is_established = link is not None and link.state == "established"
    if path and (path.via or (path.route is RouteKind.DIRECT and not is_established)):
        return State(path.route.value)
    if link and link.name:
        return State.CONNECTED if is_established else State.PENDING
    is_first_attempt = link is not None and link.address == key and not link.error
    return State.CONNECTING if is_first_attempt else State.UNREACHABLE
