"""The status records of a node's connections, of its paths to peers, and of its forwarders.

Each record combines what the control process knows with what the router process measures. A
*forwarder* is the part of the router that sends datagrams to one neighbour. A *target* is an
address that the node tries to connect to.

Ref: docs/reference/scripting.md#status-texts, docs/reference/scripting.md#paths,
vectors ``http_api_samples.json``.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import replace

from weftnet.api.node_view import NodeView
from weftnet.api.views.template import OpenMap
from weftnet.base.ip import split_host_port
from weftnet.contract.ipc import ForwarderReport
from weftnet.contract.offloads import degradation
from weftnet.contract.status import (
    ConnectionRecord,
    DirectPath,
    ForwarderRecord,
    PeerPath,
    RouteKind,
)

#: The fields that ForwarderRecord takes from ForwarderReport as they are.
_TRAFFIC: Final = [name for name in ForwarderRecord.__struct_fields__ if "x_" in name]
_SAME: Final = (*_TRAFFIC, "silent", "silences", "lossy")
_PENDING: Final = "datagrams of its connection do not get through yet"
_LOSSY: Final = "its connection loses many packets"
_TURNED_OFF: Final = "direct paths are turned off on this node"
_IDLE: Final = "a direct path opens with the first frame"
_NO_ROUTE: Final = "no chain of established connections leads there"


def own_connections(view: NodeView) -> list[ConnectionRecord]:
    """Return this node's connections and targets in order, with the router's measurements."""
    reports = {each.peer.hex(":"): each for each in (view.report.forwarders if view.report else ())}
    requested = {each.peer.hex(":"): each for each in view.snapshot.connections}

    def complete(each: ConnectionRecord, name: str) -> ConnectionRecord:
        if (report := reports.get(name)) is not None:
            # The TCP stream and the datagrams have separate keys. Report the age of the older key.
            ages = [int(age) for age in (each.key_age_s, report.key_age_s) if age is not None]
            each = replace(each, **_measured(report), ack_ms=_ack_ms(report))
            each = replace(each, key_age_s=max(ages, default=None))
        elif (wanted := requested.get(name)) is not None:
            probed = view.path_mtus.get(wanted.peer)
            each = replace(each, cipher=wanted.cipher, mtu=probed and probed.mtu)
            each = replace(each, path_mtu=(probed and probed.pmtu_bytes) or None)
        encryption = "encrypted   " if each.encrypted else "unencrypted " if each.trusted else ""
        attrs = {"encrypted": True} if each.encrypted else {}
        return replace(
            each,
            info=f"{encryption}{each.overlay:<6} {name}({each.nick})",
            attrs=OpenMap(**attrs, mtu=each.mtu or 0, name=each.overlay),
            cipher=each.cipher or "none",
            mtu=each.mtu or None,
            key_renewal=None if each.key_age_s is None else bool(each.key_renewal),
        )

    own = view.membership.connections
    names = {} if all(each.name for each in own) else _names_by_ip(view)
    return [
        complete(one, one.name)
        if one.name
        else replace(one, likely_name=names.get(_ip(one.address)))
        for one in own
    ]


def _ip(address: str) -> str:
    return split_host_port(address)[0]


def _names_by_ip(view: NodeView) -> dict[str, str | None]:
    """Map each IP address in the topology to its peer's name, or to None if peers share it."""
    names: dict[str, str | None] = {}
    for peer in view.membership.peers:
        for link in peer.connections:
            if names.setdefault(ip := _ip(link.address), link.name) != link.name:
                names[ip] = None
    return names


def _measured(report: ForwarderReport) -> dict[str, Any]:
    """Return the fields that the records of connections, paths and forwarders share."""
    return {
        "overlay": report.overlay,
        "cipher": report.cipher,
        "mtu": report.mtu,
        "path_mtu": report.pmtu_bytes or None,
        "rtt_ms": report.latency_us / 1000 or None,
        "loss": None if report.loss is None else round(report.loss, 3),
        "degraded": degradation(report) or None,
        "not_fast": report.not_fast or None,
        "cached": None if report.not_cached is None else not report.not_cached,
        "not_cached": report.not_cached or None,
    }


def _ack_ms(report: ForwarderReport) -> float | None:
    return None if report.echoes else report.rtt_us / 1000 or None


def forwarder(report: ForwarderReport) -> ForwarderRecord:
    """Return the record of the router's side of a connection or direct path."""
    return ForwarderRecord(
        report.peer.hex(":"),
        report.nick,
        report.addr,
        report.state,
        heard_seconds_ago=report.heard_ago_s if report.heard_ago_s >= 0 else None,
        stack_fragmentation=report.stack_frag,
        segments_refused=report.segments_refused or None,
        **_measured(report),
        **{name: getattr(report, name) for name in _SAME},
    )


def _direct_path(report: ForwarderReport) -> DirectPath:
    return DirectPath(
        report.addr,
        report.nat,
        key_age_s=None if report.key_age_s is None else int(report.key_age_s),
        key_renewal=None if report.key_age_s is None else report.renews_keys,
        sent_bytes=report.tx_bytes,
        received_bytes=report.rx_bytes,
        ack_ms=_ack_ms(report),
        **_measured(report),
    )


def peer_paths(view: NodeView) -> list[PeerPath]:
    """Return the path to each other peer, in the order of ``view.membership.peers``."""
    snapshot, report = view.snapshot, view.report
    nicks = {peer.name: peer.nick for peer in view.membership.peers}
    hops = {route.dst.hex(":"): route.via.hex(":") for route in snapshot.unicast}
    neighbours = {each.peer.hex(":") for each in snapshot.connections}
    paths = {each.peer.hex(":"): each for each in (report.paths if report else ())}
    reasons = {peer.hex(":"): why for peer, why in (report.relayed.items() if report else ())}
    reasons |= dict.fromkeys(neighbours, _PENDING)
    reasons |= {e.peer.hex(":"): _LOSSY for e in (report.forwarders if report else ()) if e.lossy}
    for name, each in paths.items():  # A direct path may outlast its peer's place in the topology.
        nicks.setdefault(name, each.nick)

    def peer_path(name: str, nick: str) -> PeerPath:
        hop, near = hops.get(name), name in neighbours
        if name in paths:
            path = _direct_path(paths[name])
            return PeerPath(name, nick, RouteKind.DIRECT, path=path, is_neighbour=near)
        if hop == name:
            return PeerPath(name, nick, RouteKind.CONNECTION, is_neighbour=near)
        if hop is None:
            reason = reasons[name] if near else _NO_ROUTE
            return PeerPath(name, nick, RouteKind.UNREACHABLE, reason=reason, is_neighbour=near)
        reason = reasons.get(name, "" if snapshot.paths else _TURNED_OFF)
        route = RouteKind.RELAYED if reason else RouteKind.IDLE
        return PeerPath(name, nick, route, hop, reason or _IDLE, None, nicks.get(hop, ""), near)

    return [peer_path(name, nick) for name, nick in nicks.items() if name != view.membership.name]
