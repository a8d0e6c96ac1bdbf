"""The path that frames take to each peer: directly, or by whom, and why.

Source of truth: docs/protocol/paths.md#status.
"""

from __future__ import annotations

import enum
from collections import Counter
from typing import Any, Final

import msgspec

from weftnet.api.node_view import NodeView
from weftnet.api.views.connections import cache_keys, renewal_fields
from weftnet.base.names import PeerName, format_peer
from weftnet.contract.ipc import ForwarderReport

_PENDING: Final = "datagrams of its connection do not get through yet"
_TURNED_OFF: Final = "direct paths are turned off on this node"
_IDLE: Final = "a direct path opens with the first frame"
_NO_ROUTE: Final = "no chain of established connections leads there"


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


def records(view: NodeView) -> list[dict[str, Any]]:
    """Return the records of ``GET /status/paths``; null where a value does not apply."""
    return [_record(each) for each in peer_paths(view)]


def _record(each: PeerPath) -> dict[str, Any]:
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
            "RTTMilliseconds": path.rtt_us / 1000 if path.rtt_us else None,
            "NotFast": path.not_fast or None,
            **cache_keys(path.not_cached),
            **renewal_fields(path),
            "SentBytes": path.tx_bytes,
            "ReceivedBytes": path.rx_bytes,
        }
    }
