"""The JSON of ``GET /report`` and of the status endpoints.

The report has Weave Net's keys in Weave Net's order, followed by the keys that Weftnet adds. As in
Weave Net, an empty list is null for Targets, Connections, MACs, Via and the lists of IPAM. The
endpoints below ``/status`` show an empty list as ``[]``.

Weftnet adds these keys, among others:

* at the top level: Warnings, WarningDetails, Pids, UptimeSeconds, Capture, Loops, MTU,
  BridgeRepairs, Sequence, Counters, Drops, Forwarders, Restarts;
* in Router: MACsTotal, MessagesIgnored, UnicastsLost;
* in each connection: Name and all keys after it.

While no router process runs, the values that it would supply are empty or null.

Ref: docs/reference/scripting.md#report. Where that page and the test vectors differ (``Dest``,
null for ``Targets``), this module follows the vectors.
"""

from __future__ import annotations

from collections import Counter
from ipaddress import IPv4Network
from typing import Any, Final

import msgspec

from weftnet.api import names
from weftnet.api.node_view import NodeView
from weftnet.api.views.connections import forwarders, own_connections, peer_states
from weftnet.api.views.printable import ABSENT, NIL
from weftnet.api.views.template import OpenMap, Partial, Titled, fields_of
from weftnet.api.views.warnings import warnings
from weftnet.base.address_plan import FAMILIES, AddressPlan
from weftnet.base.names import PeerName
from weftnet.contract import flow_cache
from weftnet.contract.counters import COUNTER_NAMES
from weftnet.contract.members import MembersView
from weftnet.contract.status import rfc3339
from weftnet.ipam.address import format_address
from weftnet.ipam.status import AllocatorState, IpamStatus

_PARTS: Final = frozenset(("IPAM", "DNS", "DockerDriver", "Members", "Proxy", "Plugin"))


def build(view: NodeView) -> dict[str, Any]:
    """Return the whole report, ready for a JSON encoder."""
    report = view.report
    return {
        "Ready": view.is_ready,
        "Version": view.version,
        "VersionCheck": Titled(
            "version check update disabled",
            {
                "Enabled": False,
                "Success": False,
                "NewVersion": "",
                "NextCheckAt": "0001-01-01T00:00:00Z",
            },
        ),
        "Router": _router(view),
        **({} if view.ipam is None else {"IPAM": _ipam(view.ipam.status, view.plan)}),
        **({} if view.names is None else {"DNS": names.report(view.names)}),
        **({} if view.docker is None else {"DockerDriver": msgspec.to_builtins(view.docker)}),
        **({} if view.members is None else {"Members": _members(view.members)}),
        **_warnings(view),
        "Client": PeerName(view.snapshot.name) in view.clients,
        "Pids": {"Control": view.control_pid, "Router": view.router_pid},
        "UptimeSeconds": report.uptime_s if report else None,
        "Capture": report.capture if report else None,
        "Joins": {"Taken": report.joins, "Refused": report.joins_refused} if report else None,
        "FlowCache": flow_cache.record(report),
        "Loops": report.loops if report else None,
        "MTU": report.mtu if report else None,
        "BridgeRepairs": report.bridge_repairs if report else None,
        "Sequence": {"Control": view.snapshot.seq, "Router": report.seq if report else None},
        "Counters": _counters(report.counters) if report else {},
        "Drops": msgspec.to_builtins(view.drops),
        "Forwarders": forwarders(view),
        "Restarts": list(view.restarts),
    }


def _members(members: MembersView) -> dict[str, Any]:
    """Return a summary of the member list. ``GET /members`` lists the individual hosts."""
    return {
        "Network": members.network,
        "Locked": members.locked,
        "Key": members.key,
        "Counts": {role.value: count for role, count in members.counts.items()},
        "Tokens": members.tokens,
        "Summary": members.summary,
    }


def for_template(view: NodeView) -> Partial:
    """Return the report as data for a Go template (``weft report --format``).

    A template may name sections of Weave Net's report that this node has switched off or does not
    implement. They evaluate to nil instead of raising an error, and do not appear in JSON.
    """
    return Partial(build(view), _PARTS)


def summary(view: NodeView) -> dict[str, Any]:
    """Return ``GET /status`` as a record: the content of the text, with counts by state."""
    member, snapshot = view.membership, view.snapshot
    return {
        "Ready": view.is_ready,
        "Version": view.version,
        "Router": {
            **_identity(view),
            "Name": snapshot.name.hex(":"),
            "NickName": snapshot.nick,
            "Targets": len(member.targets),
            "Connections": Counter(each.state for each in member.connections),
            "Peers": len(member.peers),
            "PeerConnections": Counter(peer_states(view)),
            "TrustedSubnets": list(member.trusted_subnets),
            "Pid": view.router_pid,
            "Bridge": view.ready.bridge if view.ready else None,
            "Interface": view.ready.interface if view.ready else None,
            "FlowCache": flow_cache.record(view.report),
        },
        **({} if view.ipam is None else {"IPAM": _ipam_summary(view.ipam.status, view.plan)}),
        **({} if view.names is None else {"DNS": names.summary(view.names)}),
        **({} if view.docker is None else {"DockerDriver": msgspec.to_builtins(view.docker)}),
        **({} if view.networks is None else {"AllHosts": view.networks.counts()}),
        **_warnings(view),
        "Restarts": list(view.restarts),
    }


def _warnings(view: NodeView) -> dict[str, Any]:
    found = warnings(view)
    return {
        "Warnings": [str(each) for each in found],
        "WarningDetails": [each.record() for each in found],
    }


def targets(view: NodeView) -> list[str]:
    """Return the records of ``GET /status/targets``, also used for ``Router.Targets``."""
    return list(view.membership.targets)


def ipam_shares(view: NodeView) -> dict[str, Any] | None:
    """Return ``GET /status/ipam`` as a record; None when addresses are not allocated."""
    if view.ipam is None:
        return None
    known = view.ipam.status
    return {
        **_ipam_summary(known, view.plan),
        "RangeNumIPs": known.range_num_ips,
        "ActiveIPs": known.active_ips,
        "Peers": [
            {
                "Name": str(share.peer),
                "NickName": share.nick,
                "NumIPs": share.ip_count,
                "Reachable": share.reachable,
                "Self": share.is_ourself,
            }
            for share in known.shares
        ],
    }


def _ipam_summary(known: IpamStatus, plan: AddressPlan) -> dict[str, Any]:
    return {
        "Status": known.text,
        "Votes": None if known.paxos is None else known.paxos.text or None,
        "Range": str(known.range),
        "DefaultSubnet": str(known.default_subnet),
        **ipv6_fields(known, plan),
    }


def _ipam(known: IpamStatus, plan: AddressPlan) -> dict[str, Any]:
    """Return the IPAM section of the report.

    Without an IPv6 prefix, the section is exactly as in Weave Net, because scripts parse it.
    """
    paxos = known.paxos  # Weave Net does not show Paxos before the first request for an address.
    return {
        "Paxos": ABSENT
        if paxos is None or known.state is AllocatorState.IDLE
        else {
            "Elector": paxos.elector,
            "KnownNodes": paxos.known_nodes,
            "Quorum": paxos.quorum,
        },
        "Range": str(known.range),
        "RangeNumIPs": known.range_num_ips,
        "ActiveIPs": known.active_ips,
        "DefaultSubnet": str(known.default_subnet),
        "Entries": [
            {
                "Token": format_address(entry.token),
                "Size": entry.size,
                "Peer": str(entry.peer),
                "Nickname": entry.nick,
                "IsKnownPeer": entry.is_known,
                "Version": entry.version,
            }
            for entry in known.entries
        ]
        or NIL,
        "PendingClaims": [
            {
                "Ident": ident,
                "CIDR": {"Addr": format_address(cidr.addr), "PrefixLen": cidr.prefix_len},
            }
            for ident, cidr in known.pending_claims
        ]
        or NIL,
        "PendingAllocates": [f"{ident} {subnet}" for ident, subnet in known.pending_allocates]
        or NIL,
        **ipv6_fields(known, plan),
    }


def _identity(view: NodeView) -> dict[str, Any]:
    member = view.membership
    lowest, highest = member.protocol
    return {
        "Protocol": "weave",
        "ProtocolMinVersion": lowest,
        "ProtocolMaxVersion": highest,
        "Encryption": member.encryption,
        "PeerDiscovery": member.discovery,
    }


def _router(view: NodeView) -> dict[str, Any]:
    snapshot, report, ready, member = view.snapshot, view.report, view.ready, view.membership
    interface = None
    if ready is not None:
        interface = f"{ready.interface} (via {report.capture})" if report else ready.interface
    return {
        **_identity(view),
        "Name": snapshot.name.hex(":"),
        "NickName": snapshot.nick,
        "Port": ready.udp_port if ready else view.port,
        "Peers": [fields_of(one) | {"Connections": one.connections or NIL} for one in member.peers],
        "UnicastRoutes": [
            {"Dest": snapshot.name.hex(":"), "Via": "00:00:00:00:00:00"},
            *(
                {"Dest": route.dst.hex(":"), "Via": route.via.hex(":")}
                for route in snapshot.unicast
            ),
        ],
        "BroadcastRoutes": [
            {"Source": route.src.hex(":"), "Via": [peer.hex(":") for peer in route.via] or NIL}
            for route in snapshot.broadcast
        ],
        "Connections": own_connections(view) or NIL,
        "TerminationCount": member.terminations,
        "Targets": targets(view) or NIL,
        "OverlayDiagnostics": OpenMap(sleeve=None),
        "TrustedSubnets": list(member.trusted_subnets),
        "Interface": interface,
        "CaptureStats": _capture_stats(report.counters) if report else None,
        "MACs": _macs(view) or NIL,
        "MACsTotal": report.macs_total if report else 0,
        "MessagesIgnored": member.messages_ignored,
        "UnicastsLost": member.unicasts_lost,
    }


def _capture_stats(counters: dict[str, int]) -> dict[str, int]:
    """Return the three counters that Weave Net reports for its packet socket.

    A TAP device loses no frames on the reader's side, so both drop counters are 0.
    """
    return OpenMap(
        PacketsDropped=0, PacketsIfDropped=0, PacketsReceived=counters.get("captured_frames", 0)
    )


def _counters(counters: dict[str, int]) -> dict[str, int]:
    """Return the counters in the order of COUNTER_NAMES; unknown names come last."""
    ordered = {name: counters[name] for name in COUNTER_NAMES if name in counters}
    return ordered | counters


def _macs(view: NodeView) -> list[dict[str, Any]]:
    return [
        {
            "Mac": each.mac.hex(":"),
            "Name": each.peer.hex(":"),
            "NickName": each.nick,
            "LastSeen": rfc3339(view.now_s - each.age_s),
        }
        for each in (view.report.macs if view.report else ())
    ]


def ipv6_fields(known: IpamStatus, plan: AddressPlan) -> dict[str, str]:
    """Return the IPv6 fields of status and report; none if the network has no IPv6 prefix."""
    if plan.prefix is None:
        return {}
    return {
        "Prefix6": str(plan.prefix),
        "Range6": str(plan.mapped(IPv4Network(tuple(known.range)))),
        "DefaultSubnet6": str(plan.mapped(IPv4Network(tuple(known.default_subnet)))),
        "IPFamilies": next(name for name, each in FAMILIES.items() if each == plan.families),
    }
