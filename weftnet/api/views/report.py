"""Builds the report from what the node has observed, and selects the JSON of ``GET /status``.

Ref: docs/reference/scripting.md#report. Where that page and the test vectors differ (``Dest``,
null for ``Targets``), this module follows the vectors.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from ipaddress import IPv4Network
from itertools import accumulate
from typing import Any, Final

from msgspec import UNSET, to_builtins
from msgspec.structs import replace

from weftnet.api.node_view import NodeView
from weftnet.api.views.connections import forwarder, own_connections, peer_paths
from weftnet.api.views.printable import ABSENT
from weftnet.api.views.template import OpenMap, Titled, fields_of
from weftnet.api.views.warnings import peer_warnings, warnings
from weftnet.base.address_plan import FAMILIES, AddressPlan
from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.containers.attachments import BUCKETS_S, AttachmentsView, Durations
from weftnet.contract import offloads
from weftnet.contract.counters import COUNTER_NAMES
from weftnet.contract.ipc import FlowCacheReport, UnicastRoute
from weftnet.contract.members import MembersView
from weftnet.contract.report import (
    NIL,
    Allocator,
    Dns,
    DnsEntry,
    Host,
    Ipam,
    Members,
    Nameserver,
    Report,
    RingEntry,
    Router,
    Rows,
    Share,
)
from weftnet.contract.status import PeerRecord, rfc3339
from weftnet.ipam.address import format_address
from weftnet.ipam.status import AllocatorState, IpamStatus, IpamView
from weftnet.mesh.gossip.dns_wire import NUMBERS
from weftnet.nameserver.status import NamesView
from weftnet.policy.status import PolicyView

_VERSION_CHECK: Final = Titled(
    "version check update disabled",
    {"Enabled": False, "Success": False, "NewVersion": "", "NextCheckAt": "0001-01-01T00:00:00Z"},
)
#: The keys that the summary takes from the report's ``Router`` and ``IPAM``.
_IDENTITY: Final = "Protocol ProtocolMinVersion ProtocolMaxVersion Encryption PeerDiscovery"
_RANGES: Final = "Range DefaultSubnet Prefix6 Range6 DefaultSubnet6 IPFamilies"


def build(view: NodeView, *, dns_entries: bool = True) -> Report:
    """Return the report. Without ``dns_entries``, which take long to list, it has none."""
    report, ipam, names, host, found = view.report, view.ipam, view.names, view.host, warnings(view)
    counters = report.counters if report else {}
    links, paths = (report.forwarders, report.paths) if report else ((), ())
    return Report(
        ready=view.is_ready,
        version=view.version,
        version_check=_VERSION_CHECK,
        router=_router(view),
        ipam=_ipam(ipam.status, view.plan) if ipam else UNSET,
        dns=_dns(names, with_entries=dns_entries) if names else UNSET,
        docker_driver=view.docker or UNSET,
        members=_members(view.members) if view.members else UNSET,
        warnings=list(map(str, found)),
        warning_details=Rows(found, nullable=False),
        client=PeerName(view.snapshot.name) in view.clients,
        pids={"Control": view.control_pid, "Router": view.router_pid},
        uptime_seconds=report.uptime_s if report else None,
        capture=report.capture if report else None,
        joins={"Taken": report.joins, "Refused": report.joins_refused} if report else None,
        flow_cache=_flow_cache(report.flow_cache) if report and report.flow_cache else None,
        loops=report.loops if report else None,
        mtu=report.mtu if report else None,
        bridge_repairs=report.bridge_repairs if report else None,
        sequence={"Control": view.snapshot.seq, "Router": report.seq if report else None},
        counters={name: counters[name] for name in COUNTER_NAMES if name in counters} | counters,
        drops=to_builtins(view.drops),
        forwarders=Rows(map(forwarder, links), nullable=False),
        restarts=view.restarts,
        paths=Rows(_later(peer_paths, view), nullable=False),
        path_forwarders=Rows(map(forwarder, paths), nullable=False),
        peer_warnings=Rows(peer_warnings(view, found), nullable=False),
        allocator=_allocator(ipam) if ipam else UNSET,
        nameserver=_nameserver(names) if names else UNSET,
        host=Host(host.exposed, host.closed, host.counters) if host else UNSET,
        all_hosts=view.networks.counts() if view.networks else UNSET,
        attachments=_attachments(view.containers) if view.containers else UNSET,
        policy=_policy(view.policy) if view.policy else UNSET,
    )


def _later[T](make: Callable[[NodeView], list[T]], view: NodeView) -> Iterator[T]:
    yield from make(view)


def _router(view: NodeView) -> Router:
    snapshot, report, ready, member = view.snapshot, view.report, view.ready, view.membership
    port = ready.interface if ready else None
    hops = (UnicastRoute(snapshot.name, bytes(6)), *snapshot.unicast)
    routes = ({"Dest": each.dst.hex(":"), "Via": each.via.hex(":")} for each in hops)
    floods = (
        {"Source": route.src.hex(":"), "Via": [peer.hex(":") for peer in route.via] or NIL}
        for route in snapshot.broadcast
    )
    macs = (
        {"Mac": each.mac.hex(":"), "Name": each.peer.hex(":"), "NickName": each.nick}
        | {"LastSeen": rfc3339(view.now_s - each.age_s)}
        for each in (report.macs if report else ())
    )
    peers = (one if one.connections else replace(one, connections=NIL) for one in member.peers)
    # A TAP device loses no frames on the reader's side, so both of Weave Net's drop counters are 0.
    received = report.counters.get("captured_frames", 0) if report else 0
    captured = OpenMap(PacketsDropped=0, PacketsIfDropped=0, PacketsReceived=received)
    return replace(
        member,
        port=ready.udp_port if ready else member.port,
        peers=Rows(peers),
        unicast_routes=Rows(routes),
        broadcast_routes=Rows(floods),
        connections=Rows(_later(own_connections, view)),
        overlay_diagnostics=OpenMap(sleeve=None),
        interface=f"{port} (via {report.capture})" if port and report else port,
        capture_stats=captured if report else None,
        macs=Rows(macs),
        macs_total=report.macs_total if report else 0,
        limits_floods=view.limits_floods,
        bridge=ready.bridge if ready else None,
        bridge_port=port,
        offloads=offloads.summary(report) if report else None,
        clients=tuple(sorted(map(str, view.clients))),
    )


def _flow_cache(cache: FlowCacheReport) -> dict[str, Any]:
    return {
        "Enabled": not cache.reason,
        "Reason": cache.reason or None,
        "IPv6Reason": cache.ipv6_reason or None,
        "Flows": cache.flows,
        "Packets": cache.packets,
        "RefusedPorts": [
            {"Interface": name, "Reason": reason}
            for name, reason in sorted(cache.refused_ports.items())
        ],
        "DeliveredBytes": dict(sorted(cache.delivered_bytes.items())),
    }


def _ipam(known: IpamStatus, plan: AddressPlan) -> Ipam:
    entries = (
        RingEntry(format_address(e.token), e.size, str(e.peer), e.nick, e.is_known, e.version)
        for e in known.entries
    )
    claims = (
        {"Ident": ident, "CIDR": {"Addr": format_address(cidr.addr), "PrefixLen": cidr.prefix_len}}
        for ident, cidr in known.pending_claims
    )
    # Weave Net does not show Paxos before the first request for an address.
    paxos: object = ABSENT
    if (vote := known.paxos) and known.state is not AllocatorState.IDLE:
        paxos = {"Elector": vote.elector, "KnownNodes": vote.known_nodes, "Quorum": vote.quorum}
    ipam = Ipam(
        paxos=paxos,
        range=str(known.range),
        range_num_ips=known.range_num_ips,
        active_ips=known.active_ips,
        default_subnet=str(known.default_subnet),
        entries=Rows(entries),
        pending_claims=Rows(claims),
        pending_allocates=Rows(f"{who} {net}" for who, net in known.pending_allocates),
    )
    if plan.prefix is None:
        return ipam
    return replace(
        ipam,
        prefix6=str(plan.prefix),
        range6=str(plan.mapped(IPv4Network(ipam.range))),
        default_subnet6=str(plan.mapped(IPv4Network(ipam.default_subnet))),
        ip_families=next(name for name, each in FAMILIES.items() if each == plan.families),
    )


def _allocator(view: IpamView) -> Allocator:
    known = view.status
    shares = (
        Share(str(s.peer), s.nick, s.ip_count, s.reachable, s.is_ourself) for s in known.shares
    )
    return Allocator(
        status=known.text,
        votes=known.paxos.text or None if known.paxos else None,
        peers=Rows(shares, nullable=False),
        free=Rows((each.free for each in known.entries), nullable=False),
        counters={"commits": view.commits, "commit_failures": view.failures},
        refused=dict(sorted(view.counters.items())),
    )


def _dns(view: NamesView, *, with_entries: bool) -> Dns:
    ipv4: list[DnsEntry] = []
    ipv6: list[DnsEntry] = []
    for name, state in view.entries() if with_entries else ():
        origin = str(PeerName.from_int(name.origin))
        entry = DnsEntry(name.hostname, origin, name.container, name.address, *state)
        (ipv4 if name.addr in NUMBERS[Family.IPV4] else ipv6).append(entry)
    upstream, address = Rows(view.upstream), ",".join(view.addresses)
    return Dns(view.domain, upstream, address, view.ttl, Rows(ipv4), ipv6 or UNSET)


def _nameserver(view: NamesView) -> Nameserver:
    no_address = None if view.addresses else view.no_address
    return Nameserver(view.living, view.own, no_address, view.counters)


def _members(view: MembersView) -> Members:
    counts = {role.value: count for role, count in view.counts.items()}
    listed = view.members
    return Members(view.network, view.locked, view.key, counts, view.tokens, view.summary, listed)


def _attachments(view: AttachmentsView) -> dict[str, Any]:
    operations = {"attach": view.attach, "detach": view.detach}
    return {
        "States": {"attached": view.attached, "pending": view.pending},
        "Histograms": {name: _histogram(each) for name, each in operations.items()},
        "Failures": {name: each.failures for name, each in operations.items()},
        "PortRepairs": view.repairs,
    }


def _histogram(durations: Durations) -> dict[str, Any]:
    buckets = zip((*map(str, BUCKETS_S), "+Inf"), accumulate(durations.counts), strict=True)
    return {"Buckets": dict(buckets), "Sum": durations.sum_s}


def _policy(view: PolicyView) -> dict[str, Any]:
    policies, domains = {str(each.policy): each for each in view.policies}, view.domains
    return {
        "Pods": view.pods,
        "StaleSeconds": view.stale_s,
        "Restored": view.repairs,
        "Accepted": {name: each.accepted for name, each in policies.items()},
        "Denied": {name: each.denied for name, each in policies.items()},
        "Audited": {name: each.audited for name, each in policies.items()},
        "DomainAddresses": domains.entries,
        "DomainEvictions": domains.evicted,
        "DNSPackets": {name: getattr(domains, name) for name in ("read", "over_limit", "late")},
    }


# The JSON of the status endpoints, in which an empty list is [] -----------------------------------


def _pick(record: Any, keys: str) -> dict[str, Any]:
    fields = fields_of(record)
    return {key: fields[key] for key in keys.split() if key in fields}


def summary(report: Report) -> dict[str, Any]:
    """Return ``GET /status``: the content of the text, with counts in place of lists."""
    router = report.router
    found = _pick(report, "Ready Version")
    found["Router"] = _pick(router, f"{_IDENTITY} Name NickName") | {
        "Targets": len(router.targets),
        "Connections": router.connection_states,
        "Peers": len(router.peers),
        "PeerConnections": router.peer_connections,
        "TrustedSubnets": router.trusted_subnets,
        "Pid": report.pids["Router"],
        "Bridge": router.bridge,
        "Interface": router.bridge_port,
        "FlowCache": report.flow_cache,
    }
    if report.ipam:
        found["IPAM"] = ipam_summary(report)
    if report.dns and report.nameserver:
        counted = {"Upstream": list(report.dns.upstream), "Entries": report.nameserver.names}
        found["DNS"] = _pick(report.dns, "Domain Upstream Address TTL") | counted
    return found | _pick(report, "DockerDriver AllHosts Warnings WarningDetails Restarts")


def ipam_summary(report: Report) -> dict[str, Any]:
    """Return the section ``IPAM`` of the summary, whose keys are also those of its text."""
    return _pick(report.allocator, "Status Votes") | _pick(report.ipam, _RANGES)


def ipam_shares(report: Report) -> dict[str, Any] | None:
    """Return ``GET /status/ipam``; None when addresses are not allocated."""
    if not report.ipam:
        return None
    sizes = _pick(report.ipam, "RangeNumIPs ActiveIPs")
    return ipam_summary(report) | sizes | _pick(report.allocator, "Peers")


def peers(report: Report) -> list[PeerRecord]:
    """Return ``GET /status/peers``."""
    return [replace(each, connections=each.connections or ()) for each in report.router.peers]
