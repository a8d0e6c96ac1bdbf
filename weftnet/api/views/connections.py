"""This node's connections and targets, and the path to each peer, for status and report.

Source of truth: docs/reference/status.md#status-texts, docs/reference/status.md#paths, vectors
``http_api_samples.json``; the words of Info are those of Weave Net 2.8.1 mesh/status.go,
newLocalConnectionStatusSlice.
"""

from __future__ import annotations

import datetime as dt
import enum
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from weftnet.api.node_view import ConnectionView, NodeView
from weftnet.api.views.template import OpenMap
from weftnet.base.names import PeerName, format_peer
from weftnet.contract.ipc import Connection, ForwarderReport, RouterReport
from weftnet.contract.offloads import degradation

#: All states in the order of the summary; Weave Net does not count the last.
STATES: Final = ("established", "pending", "retrying", "failed", "connecting", "waiting")

_PENDING: Final = "datagrams of its connection do not get through yet"
_TURNED_OFF: Final = "direct paths are turned off on this node"
_IDLE: Final = "a direct path opens with the first frame"
_NO_ROUTE: Final = "no chain of established connections leads there"


class OwnConnection(msgspec.Struct, frozen=True):
    """One line of ``weft status connections``.

    ``mtu`` (overlay) and ``pmtu_bytes`` (underlay) are in bytes; they and ``rtt_us`` are 0 when not
    known. ``cipher`` is "none" for unencrypted datagrams. ``degraded`` says what is worse than it
    could be, "" for nothing. ``not_fast`` says why the kernel does not forward the frames, "" when
    it does; ``not_cached`` says the same of the flow cache, and is None when that is not known.
    """

    view: ConnectionView
    info: str
    retry_at_s: float | None
    mtu: int = 0
    pmtu_bytes: int = 0
    cipher: str = "none"
    rtt_us: int = 0
    degraded: str = ""
    not_fast: str = ""
    not_cached: str | None = None
    #: In place of ``rtt_us`` with an old router: the time until it acknowledges a probe.
    ack_us: int = 0

    @property
    def is_target(self) -> bool:
        """True for an address that this node is not connected to."""
        return self.view.peer is None


def own_connections(view: NodeView) -> list[OwnConnection]:
    """Return connections and targets, in the order of the membership."""
    forwarders = forwarders_by_peer(view.report)
    wanted = {connection.peer: connection for connection in view.snapshot.connections}
    return [
        _target(each, view.now_s) if each.peer is None else _live(each, view, forwarders, wanted)
        for each in view.membership.connections
    ]


def forwarders_by_peer(report: RouterReport | None) -> dict[bytes, ForwarderReport]:
    """Return the router's side of each connection, by peer; empty without a report."""
    return {each.peer: each for each in (report.forwarders if report else ())}


def _live(
    each: ConnectionView,
    view: NodeView,
    forwarders: Mapping[bytes, ForwarderReport],
    wanted: Mapping[bytes, Connection],
) -> OwnConnection:
    if each.peer is None:
        raise AssertionError("a target has no live side")
    peer = each.peer.octets
    forwarder = forwarders.get(peer)
    info = format_peer(each.peer, each.nick)
    if forwarder is not None:
        # the TCP stream and the datagrams have a key each, and the older one counts
        ages = (age for age in (each.key_age_s, forwarder.key_age_s) if age is not None)
        each = replace(each, overlay=forwarder.overlay, key_age_s=max(ages, default=None))
    info = f"{each.overlay:<6} {info}"
    if each.sealed is not None:
        info = f"{'encrypted' if each.sealed else 'unencrypted':<11} {info}"
    if forwarder is not None:
        return _measured(each, info, forwarder)
    requested = wanted.get(peer)
    cipher = "none" if requested is None else requested.cipher
    if (path := view.path_mtus.get(peer)) is not None:
        return OwnConnection(each, info, None, path.mtu, path.pmtu_bytes, cipher)
    return OwnConnection(
        each, info, None, mtu=0 if requested is None else requested.mtu, cipher=cipher
    )


def of_path(path: ForwarderReport) -> OwnConnection:
    """Return a direct path in the form of a connection, since it has the same properties."""
    peer, sealed = PeerName(path.peer), path.cipher != "none"
    view = ConnectionView(path.addr, True, path.state, peer, path.nick, path.overlay, sealed)
    view = replace(view, key_age_s=path.key_age_s, renews_keys=path.renews_keys)
    return _measured(view, "", path)


def _measured(view: ConnectionView, info: str, forwarder: ForwarderReport) -> OwnConnection:
    return OwnConnection(
        view,
        info,
        None,
        mtu=forwarder.mtu,
        pmtu_bytes=forwarder.pmtu_bytes,
        cipher=forwarder.cipher,
        rtt_us=forwarder.latency_us,
        ack_us=0 if forwarder.echoes else forwarder.rtt_us,
        degraded=degradation(forwarder),
        not_fast=forwarder.not_fast,
        not_cached=forwarder.not_cached,
    )


def _target(each: ConnectionView, now_s: float) -> OwnConnection:
    retry_at_s = None if each.retry_in_s is None else now_s + each.retry_in_s
    when = "never" if retry_at_s is None else go_time(retry_at_s)
    error = each.error or ""
    match each.state:
        case "failed":
            info = f"{error}, retry: {when}"
        case "waiting":
            info = f"until: {when}"
        case _:
            info = error
    return OwnConnection(each, info, retry_at_s)


def record(each: OwnConnection) -> dict[str, Any]:
    """Return a record for JSON: Weave Net's five keys, then ours; null where a value is missing."""
    view = each.view
    common = {
        "Address": view.address,
        "Outbound": view.outbound,
        "State": view.state,
        "Info": each.info,
    }
    if view.peer is None:
        retry_at = None if each.retry_at_s is None else rfc3339(each.retry_at_s)
        return (
            common
            | {"Attrs": None}
            | dict.fromkeys(("Name", "NickName", "Overlay", "Encrypted", "Cipher", "MTU"))
            | {"PathMTU": None, "RTTMilliseconds": None, "Degraded": None, "NotFast": None}
            | cache_keys(None)
            | renewal_fields(view)
            | {"HostKey": None, "Error": view.error, "RetryAt": retry_at}
        )
    attrs = {"encrypted": True} if view.sealed else {}
    return common | {
        "Attrs": OpenMap(**attrs, mtu=each.mtu, name=view.overlay),
        "Name": str(view.peer),
        "NickName": view.nick,
        "Overlay": view.overlay,
        "Encrypted": bool(view.sealed),
        "Cipher": each.cipher,
        "MTU": each.mtu or None,
        "PathMTU": each.pmtu_bytes or None,
        "RTTMilliseconds": each.rtt_us / 1000 if each.rtt_us else None,
        "Degraded": each.degraded or None,
        "NotFast": each.not_fast or None,
        **cache_keys(each.not_cached),
        **renewal_fields(view),
        "HostKey": view.host_key.hex() or None,
        "Error": None,
        "RetryAt": None,
    }


def cache_keys(not_cached: str | None) -> dict[str, Any]:
    """Return the keys of a record that say whether the flow cache takes a neighbour's flows."""
    cached = None if not_cached is None else not not_cached
    return {"Cached": cached, "NotCached": not_cached or None}


def renewal_fields(of: ConnectionView | ForwarderReport) -> dict[str, Any]:
    """Return the fields of a record about key renewal; null if there is no key."""
    if of.key_age_s is None:
        return {"KeyAgeSeconds": None, "KeyRenewal": None}
    return {"KeyAgeSeconds": int(of.key_age_s), "KeyRenewal": of.renews_keys}


def peer_states(view: NodeView) -> list[str]:
    """Return the state of every connection that any peer reports; each counts at both its ends."""
    return [
        "established" if link.established else "pending"
        for peer in view.membership.peers
        for link in peer.connections
    ]


def count_states(states: Iterable[str]) -> str:
    """Count the states that occur, in the order of STATES: ``2 established, 1 failed``."""
    found = list(states)
    counts = ((state, found.count(state)) for state in STATES)
    return ", ".join(f"{count} {state}" for state, count in counts if count)


def go_time(moment_s: float) -> str:
    """Format a moment as Weave Net does, to the second: ``2026-11-22 20:23:10 +0000 UTC``."""
    return f"{_moment(moment_s):%Y-%m-%d %H:%M:%S} +0000 UTC"


def rfc3339(moment_s: float) -> str:
    """Format a moment (s since 1970) as ``2026-11-22T20:23:10Z``."""
    return f"{_moment(moment_s):%Y-%m-%dT%H:%M:%SZ}"


def _moment(moment_s: float) -> dt.datetime:
    return dt.datetime.fromtimestamp(int(moment_s), tz=dt.UTC)


class Route(enum.StrEnum):
    """The kinds of paths. An idle peer would be relayed, but nobody has frames for it."""

    CONNECTION = "connection"
    DIRECT = "direct"
    RELAYED = "relayed"
    IDLE = "idle"
    UNREACHABLE = "unreachable"


class PeerPath(msgspec.Struct, frozen=True):
    """The path to one peer. ``via`` is the next hop of a relay, ``path`` the report of a path."""

    peer: PeerName
    nick: str
    route: Route
    is_neighbour: bool
    via: PeerName | None = None
    via_nick: str = ""
    reason: str = ""
    path: ForwarderReport | None = None

    @property
    def relay(self) -> str:
        """The next hop with its nickname; "" if frames go directly."""
        return "" if self.via is None else format_peer(self.via, self.via_nick)


def peer_paths(view: NodeView) -> list[PeerPath]:
    """Return the path to each other peer, in the order of the membership."""
    snapshot, report = view.snapshot, view.report
    nicks = {peer.name: peer.nick for peer in view.membership.peers}
    hops = {route.dst: route.via for route in snapshot.unicast}
    neighbours = {each.peer for each in snapshot.connections}
    paths = {each.peer: each for each in (report.paths if report else ())}
    reasons = report.relayed if report else {}
    for each in paths.values():  # a path outlasts its peer's place in the topology
        nicks.setdefault(PeerName(each.peer), each.nick)

    def peer_path(name: PeerName, nick: str) -> PeerPath:
        key, hop = name.octets, hops.get(name.octets)
        is_neighbour = key in neighbours
        if key in paths:
            return PeerPath(name, nick, Route.DIRECT, is_neighbour, path=paths[key])
        if hop == key:
            return PeerPath(name, nick, Route.CONNECTION, is_neighbour)
        if hop is None:
            reason = _PENDING if is_neighbour else _NO_ROUTE
            return PeerPath(name, nick, Route.UNREACHABLE, is_neighbour, reason=reason)
        reason = (
            _PENDING if is_neighbour else reasons.get(key, "" if snapshot.paths else _TURNED_OFF)
        )
        route, via = Route.RELAYED if reason else Route.IDLE, PeerName(hop)
        return PeerPath(name, nick, route, is_neighbour, via, nicks.get(via, ""), reason or _IDLE)

    return [peer_path(name, nick) for name, nick in nicks.items() if name.octets != snapshot.name]


def count_routes(view: NodeView) -> dict[Route, int]:
    """Count the peers by the kind of their path."""
    counts = Counter(each.route for each in peer_paths(view))
    return {route: counts[route] for route in Route}


def path_records(view: NodeView) -> list[dict[str, Any]]:
    """Return the records of ``GET /status/paths``; null where a value does not apply."""
    return [_path_record(each) for each in peer_paths(view)]


def _path_record(each: PeerPath) -> dict[str, Any]:
    common = {
        "Name": str(each.peer),
        "NickName": each.nick,
        "Route": each.route.value,
        "Via": None if each.via is None else str(each.via),
        "Reason": each.reason or None,
    }
    if (path := each.path) is None:
        return common | {"Path": None}
    return common | {
        "Path": {
            "Address": path.addr,
            "NAT": path.nat,
            "Overlay": path.overlay,
            "Cipher": path.cipher,
            "MTU": path.mtu,
            "RTTMilliseconds": path.latency_us / 1000 if path.latency_us else None,
            "NotFast": path.not_fast or None,
            **cache_keys(path.not_cached),
            **renewal_fields(path),
            "SentBytes": path.tx_bytes,
            "ReceivedBytes": path.rx_bytes,
        }
    }
