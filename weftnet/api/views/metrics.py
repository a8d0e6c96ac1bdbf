"""The node's Prometheus metrics: a table that says where the report has the value of each.

Weave Net's metrics keep their names (``weave_…``); Weftnet's own are named ``weft_…``. A value that
is unknown is left out, so the data path has no metrics while no router runs.

Ref: docs/reference/metrics.md#metrics, and the test vectors in tests/vectors.
"""

from __future__ import annotations

import re
from collections import Counter as Tally
from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import attrgetter
from typing import Any, Final, NamedTuple

from msgspec import UNSET
from prometheus_client import CollectorRegistry, ProcessCollector, core, generate_latest
from prometheus_client.registry import Collector

from weftnet.api.views.printable import printable
from weftnet.contract.counters import DROP_REASONS, Counter
from weftnet.contract.report import Report, Share
from weftnet.contract.status import ConnectionRecord, DirectPath, PeerPath, RouteKind
from weftnet.contract.warnings import NodeWarning, WarningCode

#: A sample whose value is an integer followed by ``.0``. Group 1 is the line without the ``.0``.
_WHOLE: Final = re.compile(rb"^([^#\n][^\n]* -?[0-9]+)\.0$", re.MULTILINE)
_FAMILIES: Final = {
    "counter": core.CounterMetricFamily,
    "gauge": core.GaugeMetricFamily,
    "histogram": core.HistogramMetricFamily,
}
_DROPS: Final = [each for each in Counter if each in DROP_REASONS]
#: The router's counters of frames that it could not write to its port on the bridge.
_PORT_ERRORS: Final = (Counter.DROP_PORT_DOWN, Counter.DROP_PORT_BUSY)
_UNITS: Final = {"bytes": "UDP payload bytes", "datagrams": "Datagrams", "frames": "Frames"}
_PEER: Final = "peer nickname"

#: The samples of a metric, by the value of its label, or by the values of its labels.
_Samples = Mapping[Any, Any]


class Metric(NamedTuple):
    """A metric, whose value is at the dotted path ``field`` of the report, or is that report.

    ``labels`` are separated by spaces. ``convert`` is applied to the field. The result is a number,
    a collection whose length counts, or the samples by their labels.
    """

    name: str
    field: str = ""
    labels: str = ""
    convert: Callable[[Any], Any] = lambda value: value

    @property
    def kind(self) -> str:
        """The metric's type in Prometheus."""
        if self.field.endswith("Histograms"):
            return "histogram"
        return "counter" if self.name.endswith("_total") else "gauge"

    def read(self, report: Report) -> Any:
        """Return the metric's value; None if it is unknown, or if its feature is off."""
        found: Any = report
        for name in filter(None, self.field.split(".")):
            found = found.get(name) if isinstance(found, dict) else getattr(found, name)
            if found is None or found is UNSET:
                return None
        return self.convert(found)


def _connections(connections: Iterable[ConnectionRecord]) -> _Samples:
    """Count as Weave Net does: each state and type that occurs has both kinds of encryption."""
    counts = Tally(
        (each.state, each.overlay or "unknown", "yes" if each.encrypted else "")
        for each in connections
    )
    kinds = sorted({key[:2] for key in counts})
    return {(*kind, said): counts[*kind, said] for kind in kinds for said in ("", "yes")}


def _info(report: Report) -> _Samples:
    return {(report.version, report.router.name, report.router.nick): 1}


def _ones(rows: Iterable[dict[str, str]]) -> _Samples:
    return {tuple(each.values()): 1 for each in rows}


def _count_owned(shares: Iterable[Share]) -> int:
    return sum(each.num_ips for each in shares if each.self)


def _count_unreachable(shares: Iterable[Share]) -> int:
    return sum(not each.reachable for each in shares)


def _unreachable_percentage(report: Report) -> float | None:
    if not (report.ipam and report.allocator):
        return None
    lost = sum(each.num_ips for each in report.allocator.peers if not each.reachable)
    return 100 * lost / report.ipam.range_num_ips


def _warnings(found: Iterable[NodeWarning]) -> _Samples:
    """Count the warnings, including zeros, so that the series of an alert never vanishes."""
    counts = Tally(each.code for each in found)
    return {(code, code.severity): counts[code] for code in WarningCode}


def _route_counts(paths: Iterable[PeerPath]) -> _Samples:
    return dict.fromkeys(RouteKind, 0) | Tally(each.route for each in paths)


def _routes(report: Report) -> _Samples:
    """Return a series for each path, but not for idle ones in a thin mesh, which has N² of them."""
    return {
        (each.name, each.nick, each.route, each.via or "", each.reason or ""): 1
        for each in report.paths
        if each.route is not RouteKind.IDLE or not report.router.thin_mesh
    }


def _links(report: Report) -> dict[tuple[str, str], ConnectionRecord | DirectPath]:
    """Return the connections and direct paths, by their peer's name and nickname."""
    own = {(each.name, each.nick or ""): each for each in report.router.connections if each.name}
    return own | {(each.name, each.nick): each.path for each in report.paths if each.path}


def _ciphers(report: Report) -> _Samples:
    return {(*peer, link.cipher): 1 for peer, link in _links(report).items()}


def _rtt(link: ConnectionRecord | DirectPath) -> float | None:
    return round(ms / 1000, 6) if (ms := link.rtt_ms or link.ack_ms) else None


def _of_links(name: str, value: Callable[[Any], Any]) -> Metric:
    """Return a metric with a series for each connection and direct path."""
    return Metric(name, "", _PEER, lambda r: {peer: value(one) for peer, one in _links(r).items()})


def _of_forwarders(name: str, value: Callable[[Any], Any]) -> Metric:
    """Return a metric with a series for the router's side of each connection and direct path."""

    def samples(report: Report) -> _Samples:
        return {(e.name, e.nick): value(e) for e in (*report.forwarders, *report.path_forwarders)}

    return Metric(name, "", _PEER, samples)


def _drops(prefix: str, reasons: Iterable[Counter]) -> Callable[[dict[str, int]], _Samples]:
    return lambda counters: {each.removeprefix(prefix): counters.get(each) for each in reasons}


#: The metrics of the control process, each with its help text.
OF_CONTROL: Final = {
    Metric("weave_connections", "router.connections", "state type encryption", _connections): (
        "Number of peer-to-peer connections."
    ),
    Metric("weave_connection_terminations_total", "router.termination_count"): (
        "Number of peer-to-peer connections terminated."
    ),
    Metric("weave_ips", "ipam.active_ips", "state", lambda count: {"local-used": count}): (
        "Number of IP addresses."
    ),
    Metric("weave_max_ips", "ipam.range_num_ips"): "Size of IP address space used by allocator.",
    Metric("weave_ipam_unreachable_count", "allocator.peers", convert=_count_unreachable): (
        "Number of unreachable peers."
    ),
    Metric("weave_ipam_unreachable_percentage", convert=_unreachable_percentage): (
        "Percentage of IP addresses owned  by unreachable peers."
    ),
    Metric("weave_ipam_pending_allocates", "ipam.pending_allocates"): (
        "Number of pending allocates."
    ),
    Metric("weave_ipam_pending_claims", "ipam.pending_claims"): "Number of pending claims.",
    Metric("weft_ipam_has_ring", "allocator.peers", convert=bool): (
        "1 once the IPAM ring, which divides the address range among the peers, is initialised."
    ),
    Metric("weft_ipam_owned_ips", "allocator.peers", convert=_count_owned): (
        "IP addresses in this peer's share of the allocation range, whether allocated or free."
    ),
    Metric("weft_ipam_commits_total", "allocator.counters.commits"): (
        "Changes of the address allocation that were written to the state file."
    ),
    Metric("weft_ipam_commit_failures_total", "allocator.counters.commit_failures"): (
        "Changes of the address allocation that could not be written to the state file."
    ),
    Metric("weft_ipam_refused_total", "allocator.refused", "reason"): (
        "IPAM messages from other peers that were ignored, refused or in conflict, by reason."
    ),
    Metric("weave_dns_entries", "nameserver.own_names"): "Number of DNS entries.",
    Metric("weft_dns_names", "nameserver.names"): (
        "DNS entries of all hosts that this node knows, not counting deleted entries."
    ),
    Metric("weft_dns_queries_total", "nameserver.counters.queries"): (
        "Queries that this node's DNS server received."
    ),
    Metric("weft_dns_forwarded_total", "nameserver.counters.forwarded"): (
        "DNS queries forwarded to the host's resolvers."
    ),
    Metric("weft_dns_unanswered_total", "nameserver.counters.unanswered"): (
        "Forwarded DNS queries that ended in SERVFAIL, for example because no resolver responded."
    ),
    Metric("weft_dns_damaged_total", "nameserver.counters.damaged"): (
        "Malformed messages about DNS entries that this node received from peers."
    ),
    Metric("weft_attachments", "attachments.States", "state"): (
        "Container interfaces on this host that are attached, or whose attach is pending."
    ),
    Metric("weft_attach_seconds", "attachments.Histograms", "operation"): (
        "Time that it took to attach or detach a container."
    ),
    Metric("weft_attach_failures_total", "attachments.Failures", "operation"): (
        "Failed attempts to attach or detach a container."
    ),
    Metric("weft_port_repairs_total", "attachments.PortRepairs"): (
        "Times that a container's bridge port was repaired after another program had changed it."
    ),
    Metric("weft_info", "", "version name nickname", _info): (
        "Always 1. The labels give this node's version, peer name and nickname."
    ),
    Metric("weft_ready", "ready"): (
        "1 when the router forwards frames and no address request waits for the "
        "IPAM ring to be initialised."
    ),
    Metric("weft_peers", "router.peers"): (
        "Peers that this node knows in the network, including itself."
    ),
    Metric("weft_targets", "router.targets"): (
        "Peer addresses that this node was configured to connect to, at launch or by weft connect."
    ),
    Metric("weft_refused_connections_total", "router.refused_connections"): (
        "Connections that were refused because their source is neither a Kubernetes "
        "Node nor in ALLOWED_PEERS."
    ),
    Metric("weft_warnings", "warning_details", "code severity", _warnings): (
        "Number of warnings that this node currently reports, by code and severity."
    ),
    Metric("weft_peer_warnings", "peer_warnings", f"{_PEER} code", _ones): (
        "Always 1. The labels give a current warning's code and the host that it is about. If the "
        "host's nickname is unknown, the label nickname has its address."
    ),
    Metric("weft_members", "members.counts", "role"): (
        "Hosts in the network's member list, by role."
    ),
    Metric("weft_members_locked", "members.locked"): (
        "1 when the network is locked: only hosts whose key is in the member list may connect."
    ),
    Metric("weft_tokens", "members.tokens"): (
        "Tokens that weft invite issued on this host and that are still valid."
    ),
    Metric("weft_host_reconciles_total", "host.counters.reconciles"): (
        "Times that the node compared the host's packet filter with the rules that it needs."
    ),
    Metric("weft_host_restored_total", "host.counters.restored"): (
        "Times that the node restored its packet filter rules after they were changed or removed."
    ),
    Metric("weft_host_failures_total", "host.counters.failures"): (
        "Failed attempts to read or change the host's packet filter."
    ),
    Metric("weft_host_bridge_changes_total", "host.counters.bridge_changes"): (
        "Settings of the overlay's bridge that the node changed because they differed "
        "from the required values."
    ),
    Metric("weft_host_loops_total", "host.counters.loops"): (
        "Times that the node blocked a link to another bridge or LAN, because the link "
        "would have formed a loop."
    ),
    Metric("weft_exposed_addresses", "host.exposed"): (
        "IP addresses that the host has on the overlay's bridge, such as those from weft expose."
    ),
    Metric("weft_port_security_drops_total", "drops.PortSecurity", "sender"): (
        "Frames of this container or pod that port security has dropped. The series ends with its "
        "sender, or an hour after the last drop."
    ),
    Metric("weft_router_port_drops_total", "drops.RouterPorts"): (
        "Packets from containers that were dropped because they went to a router's port outside "
        "the overlay. The count restarts an hour after the last drop."
    ),
    Metric("weft_policies", "policy.Accepted"): "Network policies that this node knows.",
    Metric("weft_policy_pods", "policy.Pods"): (
        "Pods on this host that at least one network policy selects."
    ),
    Metric("weft_policy_stale_seconds", "policy.StaleSeconds"): (
        "Time for which a fault has kept this node from receiving network policy updates from the "
        "API server; 0 if there is no fault."
    ),
    Metric("weft_policy_restored_total", "policy.Restored"): (
        "Times that the node restored its network policy rules after another "
        "program had changed them."
    ),
    Metric("weft_policy_accepted_connections_total", "policy.Accepted", "policy"): (
        "New connections that this network policy allowed on this host."
    ),
    Metric("weft_policy_denied_packets_total", "policy.Denied", "policy"): (
        "Packets that this network policy denied on this host."
    ),
    Metric("weft_policy_audited_packets_total", "policy.Audited", "policy"): (
        "Packets that this network policy would have denied on this host if audit mode were off."
    ),
    Metric("weft_policy_domain_addresses", "policy.DomainAddresses"): (
        "Pairs of domain name and IP address that this node has learned from DNS responses to its "
        "pods, for egress rules with domain names."
    ),
    Metric("weft_policy_domain_evictions_total", "policy.DomainEvictions"): (
        "IP addresses learned for egress rules with domain names that were removed early, because "
        "their pod had reached its limit of addresses."
    ),
    Metric("weft_policy_dns_packets_total", "policy.DNSPackets", "result"): (
        "DNS response packets to pods that have egress rules with domain names, by result: parsed "
        "(read), dropped because the pod exceeded a limit (over_limit), or dropped because the "
        "node did not handle them in time (late)."
    ),
}

#: The metrics that exist while the router responds.
OF_ROUTER: Final = {
    _of_links("weft_peer_mtu_bytes", lambda link: link.mtu or None): (
        "Overlay MTU to this peer: the largest IP packet that can be sent without fragmentation."
    ),
    _of_links("weft_peer_path_mtu_bytes", attrgetter("path_mtu")): (
        "Path MTU of the underlay to this peer."
    ),
    _of_links("weft_peer_rtt_seconds", _rtt): (
        "Round-trip time to this peer, measured by echo frames, or by MTU probes if the "
        "peer does not support echoes."
    ),
    _of_links("weft_peer_loss_ratio", attrgetter("loss")): (
        "Packet loss to this peer: the share of recent echo frames that got no response."
    ),
    _of_links("weft_peer_degraded", lambda link: bool(link.degraded)): (
        "1 when the path to this peer works but has a fault, such as missing "
        "heartbeats or lost fragments."
    ),
    Metric("weft_peer_cipher", "", f"{_PEER} cipher", _ciphers): (
        "Always 1. The label cipher says how datagrams to this peer are encrypted."
    ),
    _of_links("weft_peer_key_age_seconds", attrgetter("key_age_s")): (
        "Age of the oldest encryption key that is in use with this peer."
    ),
    Metric("weft_routes", "paths", "route", _route_counts): (
        "Number of peers by how frames reach them: connection, direct, relayed, idle (a relayed "
        "route without traffic) or unreachable."
    ),
    Metric("weft_peer_route", "", f"{_PEER} route via reason", _routes): (
        "Always 1. The labels say how frames reach this peer (route), which peer relays "
        "them (via), and why (reason)."
    ),
    **{
        _of_forwarders(f"weft_peer_{side}_{unit}_total", attrgetter(f"{side}_{unit}")): (
            f"{what} {direction} this peer since the connection's start."
        )
        for unit, what in _UNITS.items()
        for side, direction in (("tx", "sent to"), ("rx", "received from"))
    },
    _of_forwarders("weft_peer_silent", attrgetter("silent")): (
        "1 while the link to this peer does not respond, or is held down (kept out of "
        "use) after a recent fault."
    ),
    _of_forwarders("weft_peer_silences_total", attrgetter("silences")): (
        "Times that the link to this peer stopped responding."
    ),
    Metric("weft_drops_total", "counters", "reason", _drops("drop_", _DROPS)): (
        "Frames and datagrams that were dropped in the router's data path, by reason."
    ),
    Metric("weft_tap_errors_total", "counters", "error", _drops("drop_port_", _PORT_ERRORS)): (
        "Frames that the router could not write to its bridge port, because "
        "the port was down or busy."
    ),
    **{
        Metric(f"weft_{c}_total", f"counters.{c}"): f"{c.meaning[0].upper()}{c.meaning[1:]}."
        for c in Counter
        if c not in DROP_REASONS
    },
    Metric("weft_bridge_repairs_total", "bridge_repairs"): (
        "Times that the router repaired the bridge or its own port on the bridge."
    ),
    Metric("weft_macs", "router.macs_total"): "MAC addresses in the router's forwarding database.",
    Metric("weft_bridge_mtu_bytes", "mtu"): "MTU of the overlay's bridge on this host.",
    Metric("weft_router_uptime_seconds", "uptime_seconds"): (
        "Time since the router process started."
    ),
    Metric("weft_flow_cache_enabled", "flow_cache.Enabled"): (
        "1 while the flow cache, which forwards established flows in the kernel, is on."
    ),
    Metric("weft_flow_cache_flows", "flow_cache.Flows"): (
        "Flows that are currently in the flow cache."
    ),
    Metric("weft_flow_cache_packets_total", "flow_cache.Packets"): (
        "Packets that the flow cache forwarded."
    ),
    Metric("weft_flow_cache_refused_ports", "flow_cache.RefusedPorts"): (
        "Bridge ports of containers whose flows cannot use the flow cache."
    ),
    _of_forwarders("weft_peer_flow_cache", lambda link: bool(link.cached)): (
        "1 when flows to and from this peer can use the flow cache."
    ),
}


def exposition(report: Report) -> bytes:
    """Return all metrics of the node in Prometheus' text format 0.0.4."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Node(report))
    ProcessCollector(registry=registry)
    # Print integers without ".0", as Weave Net does, because users' scripts compare them as text.
    return _WHOLE.sub(rb"\1", generate_latest(registry))


class _Node(Collector):
    def __init__(self, report: Report) -> None:
        self._report = report

    def collect(self) -> Iterator[core.Metric]:
        table = OF_CONTROL if self._report.uptime_seconds is None else OF_CONTROL | OF_ROUTER
        for metric, meaning in table.items():
            if (value := metric.read(self._report)) is not None:
                family = _FAMILIES[metric.kind](metric.name, meaning, labels=metric.labels.split())
                _add_samples(family, value if metric.labels else {(): value})
                yield family


def _add_samples(family: Any, samples: _Samples) -> None:
    for key, value in samples.items():
        labels = list(map(printable, key if isinstance(key, tuple) else (key,)))
        if family.type == "histogram":
            family.add_metric(labels, list(value["Buckets"].items()), value["Sum"])
        elif value is not None:
            family.add_metric(labels, value if isinstance(value, int | float) else len(value))
