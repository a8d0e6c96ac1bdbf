"""The node's Prometheus metrics, which are computed at each scrape.

Weave Net's metrics keep their names (``weave_…``); Weftnet's own are named ``weft_…``. This module
keeps no counters: those of the data path come from the router's C code. A value that is unknown is
left out, so the data path has no metrics while no router runs.

Ref: docs/reference/metrics.md#metrics, and the test vectors in tests/vectors.
"""

from __future__ import annotations

import itertools
import re
from collections import Counter as Tally
from collections.abc import Iterable, Iterator
from typing import Final

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from weftnet.api.node_view import NodeView
from weftnet.api.views.connections import count_routes, own_connections, peer_paths
from weftnet.api.views.printable import printable
from weftnet.api.views.warnings import known_hosts, warnings
from weftnet.containers.attachments import BUCKETS_S, AttachmentsView
from weftnet.contract.counters import DROP_REASONS, Counter
from weftnet.contract.ipc import RouterReport
from weftnet.contract.members import MembersView
from weftnet.contract.status import ConnectionRecord, DirectPath, RouteKind
from weftnet.contract.warnings import NodeWarning, Severity, WarningCode
from weftnet.host.firewall.drops import Drops
from weftnet.host.service import HostView
from weftnet.ipam.status import IpamView
from weftnet.nameserver.status import NamesView
from weftnet.policy.status import DomainCounts, PolicyView

#: A sample whose value is an integer followed by ``.0``. Group 1 is the line without the ``.0``.
_WHOLE: Final = re.compile(rb"^([^#\n][^\n]* -?[0-9]+)\.0$", re.MULTILINE)
_PEER_LABELS: Final = ("peer", "nickname")
#: Maximum number of hosts that ``weft_peer_warnings`` lists for one warning code.
_HOSTS_MAX: Final = 16
#: The router's counters of frames that it could not write to its port on the bridge.
_PORT_ERRORS: Final = (Counter.DROP_PORT_DOWN, Counter.DROP_PORT_BUSY)


def exposition(view: NodeView) -> bytes:
    """Return all metrics of the node in Prometheus' text format 0.0.4."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Node(view))
    ProcessCollector(registry=registry)
    # Print integers without ".0", as Weave Net does, because users' scripts compare them as text.
    return _WHOLE.sub(rb"\1", generate_latest(registry))


class _Node(Collector):
    def __init__(self, view: NodeView) -> None:
        self._view = view

    def collect(self) -> Iterator[Metric]:
        yield from _weave_connections(self._view)
        if self._view.ipam is not None:
            yield from _ipam(self._view.ipam)
        if self._view.names is not None:
            yield from names_metrics(self._view.names)
        if self._view.containers is not None:
            yield from _containers(self._view.containers)
        yield from _node(self._view)
        if self._view.members is not None:
            yield from _members(self._view.members)
        if self._view.host is not None:
            yield from host_metrics(self._view.host)
            yield from _protections(self._view.drops)
        if self._view.policy is not None:
            yield from policy_metrics(self._view.policy)
        if self._view.report is not None:
            yield from _connections(self._view)
            yield from _routes(self._view)
            yield from _peers(self._view.report)
            yield from _liveness(self._view.report)
            yield from _data_path(self._view.report)
            yield from _flow_cache(self._view.report)


def _containers(view: AttachmentsView) -> Iterator[Metric]:
    attached = GaugeMetricFamily(
        "weft_attachments",
        "Container interfaces on this host that are attached, or whose attach is pending.",
        labels=("state",),
    )
    attached.add_metric(("attached",), view.attached)
    attached.add_metric(("pending",), view.pending)
    yield attached
    times = HistogramMetricFamily(
        "weft_attach_seconds",
        "Time that it took to attach or detach a container.",
        labels=("operation",),
    )
    failures = CounterMetricFamily(
        "weft_attach_failures",
        "Failed attempts to attach or detach a container.",
        labels=("operation",),
    )
    for operation, durations in (("attach", view.attach), ("detach", view.detach)):
        bounds = (*map(str, BUCKETS_S), "+Inf")
        buckets = list(zip(bounds, itertools.accumulate(durations.counts), strict=True))
        times.add_metric((operation,), buckets, durations.sum_s)
        failures.add_metric((operation,), durations.failures)
    yield times
    yield failures
    yield _counter(
        "weft_port_repairs",
        "Times that a container's bridge port was repaired after another program had changed it.",
        view.repairs,
    )


def _weave_connections(view: NodeView) -> Iterator[Metric]:
    """Yield Weave Net's metrics of connections.

    Each state and type that occurs has a value for both kinds of encryption, as in Weave Net.
    """
    counts = Tally(
        (each.state, str(each.overlay) if each.name else "unknown", "yes" if each.encrypted else "")
        for each in own_connections(view)
    )
    family = GaugeMetricFamily(
        "weave_connections",
        "Number of peer-to-peer connections.",
        labels=("state", "type", "encryption"),
    )
    for state, kind in sorted({key[:2] for key in counts}):
        for encryption in ("", "yes"):
            family.add_metric((state, kind, encryption), counts[state, kind, encryption])
    yield family
    yield _counter(
        "weave_connection_terminations",
        "Number of peer-to-peer connections terminated.",
        view.membership.terminations,
    )


def _ipam(view: IpamView) -> Iterator[Metric]:
    """Yield the IPAM metrics: first the six that Weave Net has, then Weftnet's own."""
    known = view.status
    ips = GaugeMetricFamily("weave_ips", "Number of IP addresses.", labels=("state",))
    ips.add_metric(("local-used",), known.active_ips)
    yield ips
    yield _gauge(
        "weave_max_ips", "Size of IP address space used by allocator.", known.range_num_ips
    )
    yield _gauge(
        "weave_ipam_unreachable_count",
        "Number of unreachable peers.",
        known.unreachable_count,
    )
    yield _gauge(
        "weave_ipam_unreachable_percentage",
        "Percentage of IP addresses owned  by unreachable peers.",
        known.unreachable_percentage,
    )
    yield _gauge(
        "weave_ipam_pending_allocates",
        "Number of pending allocates.",
        len(known.pending_allocates),
    )
    yield _gauge(
        "weave_ipam_pending_claims", "Number of pending claims.", len(known.pending_claims)
    )
    yield _gauge(
        "weft_ipam_has_ring",
        "1 once the IPAM ring, which divides the address range among the peers, is initialised.",
        int(bool(known.entries)),
    )
    yield _gauge(
        "weft_ipam_owned_ips",
        "IP addresses in this peer's share of the allocation range, whether allocated or free.",
        sum(share.ip_count for share in known.shares if share.is_ourself),
    )
    yield _counter(
        "weft_ipam_commits",
        "Changes of the address allocation that were written to the state file.",
        view.commits,
    )
    yield _counter(
        "weft_ipam_commit_failures",
        "Changes of the address allocation that could not be written to the state file.",
        view.failures,
    )
    refused = CounterMetricFamily(
        "weft_ipam_refused",
        "IPAM messages from other peers that were ignored, refused or in conflict, by reason.",
        labels=("reason",),
    )
    for reason, count in sorted(view.counters.items()):
        refused.add_metric((reason,), count)
    yield refused


def _node(view: NodeView) -> Iterator[Metric]:
    info = GaugeMetricFamily(
        "weft_info",
        "Always 1. The labels give this node's version, peer name and nickname.",
        labels=("version", "name", "nickname"),
    )
    info.add_metric((view.version, view.snapshot.name.hex(":"), printable(view.snapshot.nick)), 1)
    yield info
    yield _gauge(
        "weft_ready",
        "1 when the router forwards frames and no address request waits for the "
        "IPAM ring to be initialised.",
        int(view.is_ready),
    )
    yield _gauge(
        "weft_peers",
        "Peers that this node knows in the network, including itself.",
        len(view.membership.peers),
    )
    yield _gauge(
        "weft_targets",
        "Peer addresses that this node was configured to connect to, at launch or by weft connect.",
        len(view.membership.targets),
    )
    yield _counter(
        "weft_refused_connections",
        "Connections that were refused because their source is neither a Kubernetes "
        "Node nor in ALLOWED_PEERS.",
        view.membership.refused,
    )
    family = GaugeMetricFamily(
        "weft_warnings",
        "Number of warnings that this node currently reports, by code and severity.",
        labels=("code", "severity"),
    )
    found = warnings(view)
    counts = Tally(each.code for each in found)
    for code in WarningCode:  # Include zeros, so that the series of an alert never vanishes.
        family.add_metric((code, code.severity), counts[code])
    yield family
    yield _peer_warnings(view, found)


def _peer_warnings(view: NodeView, found: Iterable[NodeWarning]) -> Metric:
    """Return a series for each host that a warning is about.

    Hosts without a warning get no series with the value 0, since N nodes would export N² of them.
    """
    family = GaugeMetricFamily(
        "weft_peer_warnings",
        "Always 1. The labels give a current warning's code and the host that it is about. If the "
        "host's nickname is unknown, the label nickname has its address.",
        labels=(*_PEER_LABELS, "code"),
    )
    about: dict[WarningCode, set[str]] = {}
    for each in found:
        if each.about and each.code.severity is not Severity.INFO:
            about.setdefault(each.code, set()).update(each.about)
    known = known_hosts(view) if about else {}
    for code, hosts in about.items():
        labels = {known.get(each, ("", each)) for each in hosts}
        for name, nick in sorted(labels)[:_HOSTS_MAX]:  # Sort, so all nodes list the same hosts.
            family.add_metric((name, printable(nick), code), 1)
    return family


def _members(view: MembersView) -> Iterator[Metric]:
    hosts = GaugeMetricFamily(
        "weft_members", "Hosts in the network's member list, by role.", labels=("role",)
    )
    for role, count in view.counts.items():
        hosts.add_metric((role,), count)
    yield hosts
    yield _gauge(
        "weft_members_locked",
        "1 when the network is locked: only hosts whose key is in the member list may connect.",
        int(view.locked),
    )
    yield _gauge(
        "weft_tokens",
        "Tokens that weft invite issued on this host and that are still valid.",
        view.tokens,
    )


def _connections(view: NodeView) -> Iterator[Metric]:
    mtu = _of_peer(
        "weft_peer_mtu_bytes",
        "Overlay MTU to this peer: the largest IP packet that can be sent without fragmentation.",
    )
    pmtu = _of_peer("weft_peer_path_mtu_bytes", "Path MTU of the underlay to this peer.")
    rtt = _of_peer(
        "weft_peer_rtt_seconds",
        "Round-trip time to this peer, measured by echo frames, or by MTU probes if the "
        "peer does not support echoes.",
    )
    loss = _of_peer(
        "weft_peer_loss_ratio",
        "Packet loss to this peer: the share of recent echo frames that got no response.",
    )
    degraded = _of_peer(
        "weft_peer_degraded",
        "1 when the path to this peer works but has a fault, such as missing "
        "heartbeats or lost fragments.",
    )
    key_age = _of_peer(
        "weft_peer_key_age_seconds",
        "Age of the oldest encryption key that is in use with this peer.",
    )
    cipher = GaugeMetricFamily(
        "weft_peer_cipher",
        "Always 1. The label cipher says how datagrams to this peer are encrypted.",
        labels=(*_PEER_LABELS, "cipher"),
    )
    links: list[tuple[str, str | None, ConnectionRecord | DirectPath]] = [
        *((each.name, each.nick, each) for each in own_connections(view) if each.name),
        *((each.name, each.nick, each.path) for each in peer_paths(view) if each.path),
    ]
    for name, nick, each in links:
        labels = (name, printable(nick or ""))
        cipher.add_metric((*labels, str(each.cipher)), 1)
        rtt_ms = each.rtt_ms or each.ack_ms
        for family, value in (
            (degraded, int(bool(each.degraded))),
            (mtu, each.mtu or None),
            (pmtu, each.path_mtu),
            (rtt, rtt_ms and round(rtt_ms / 1000, 6)),
            (loss, each.loss),
            (key_age, each.key_age_s),
        ):
            if value is not None:
                family.add_metric(labels, value)
    yield from (mtu, pmtu, rtt, loss, degraded, cipher, key_age)


def _routes(view: NodeView) -> Iterator[Metric]:
    """Yield the metrics of the paths to the peers.

    In a thin mesh, where each node connects to only a few peers, idle paths are counted but not
    listed, since N nodes would export N² series.
    """
    counts = GaugeMetricFamily(
        "weft_routes",
        "Number of peers by how frames reach them: connection, direct, relayed, idle (a relayed "
        "route without traffic) or unreachable.",
        labels=("route",),
    )
    for route, count in count_routes(view).items():
        counts.add_metric((route,), count)
    paths_to_peers = GaugeMetricFamily(
        "weft_peer_route",
        "Always 1. The labels say how frames reach this peer (route), which peer relays "
        "them (via), and why (reason).",
        labels=(*_PEER_LABELS, "route", "via", "reason"),
    )
    for each in peer_paths(view):
        if each.route is not RouteKind.IDLE or not view.membership.is_thin:
            texts = (each.name, each.nick, each.route, each.via or "", each.reason or "")
            paths_to_peers.add_metric([printable(str(text)) for text in texts], 1)
    yield from (counts, paths_to_peers)


def _peers(report: RouterReport) -> Iterator[Metric]:
    """Yield the traffic per neighbour, in both directions, from the start of each connection."""
    for unit, what in (
        ("bytes", "UDP payload bytes"),
        ("datagrams", "Datagrams"),
        ("frames", "Frames"),
    ):
        for side, direction in (("tx", "sent to"), ("rx", "received from")):
            family = CounterMetricFamily(
                f"weft_peer_{side}_{unit}",
                f"{what} {direction} this peer since the connection's start.",
                labels=_PEER_LABELS,
            )
            for each in (*report.forwarders, *report.paths):
                value = getattr(each, f"{side}_{unit}")
                family.add_metric((each.peer.hex(":"), printable(each.nick)), value)
            yield family


def _liveness(report: RouterReport) -> Iterator[Metric]:
    silent = _of_peer(
        "weft_peer_silent",
        "1 while the link to this peer does not respond, or is held down (kept out of "
        "use) after a recent fault.",
    )
    silences = CounterMetricFamily(
        "weft_peer_silences",
        "Times that the link to this peer stopped responding.",
        labels=_PEER_LABELS,
    )
    for each in (*report.forwarders, *report.paths):
        labels = (each.peer.hex(":"), printable(each.nick))
        silent.add_metric(labels, int(each.silent))
        silences.add_metric(labels, each.silences)
    yield from (silent, silences)


def _data_path(report: RouterReport) -> Iterator[Metric]:
    counters = report.counters
    drops = CounterMetricFamily(
        "weft_drops",
        "Frames and datagrams that were dropped in the router's data path, by reason.",
        labels=("reason",),
    )
    for reason in Counter:
        if reason in DROP_REASONS and reason.value in counters:
            drops.add_metric((reason.value.removeprefix("drop_"),), counters[reason.value])
    yield drops
    port = CounterMetricFamily(
        "weft_tap_errors",
        "Frames that the router could not write to its bridge port, because "
        "the port was down or busy.",
        labels=("error",),
    )
    for reason in _PORT_ERRORS:
        if reason.value in counters:
            port.add_metric((reason.value.removeprefix("drop_port_"),), counters[reason.value])
    yield port
    for counter in Counter:
        if counter not in DROP_REASONS and counter.value in counters:
            help_text = f"{counter.meaning[0].upper()}{counter.meaning[1:]}."
            yield _counter(f"weft_{counter.value}", help_text, counters[counter.value])
    yield _counter(
        "weft_bridge_repairs",
        "Times that the router repaired the bridge or its own port on the bridge.",
        report.bridge_repairs,
    )
    yield _gauge(
        "weft_macs", "MAC addresses in the router's forwarding database.", report.macs_total
    )
    yield _gauge("weft_bridge_mtu_bytes", "MTU of the overlay's bridge on this host.", report.mtu)
    yield _gauge(
        "weft_router_uptime_seconds", "Time since the router process started.", report.uptime_s
    )


def _flow_cache(report: RouterReport) -> Iterator[Metric]:
    if (cache := report.flow_cache) is None:
        return
    yield _gauge(
        "weft_flow_cache_enabled",
        "1 while the flow cache, which forwards established flows in the kernel, is on.",
        int(not cache.reason),
    )
    yield _gauge(
        "weft_flow_cache_flows", "Flows that are currently in the flow cache.", cache.flows
    )
    yield _counter(
        "weft_flow_cache_packets", "Packets that the flow cache forwarded.", cache.packets
    )
    yield _gauge(
        "weft_flow_cache_refused_ports",
        "Bridge ports of containers whose flows cannot use the flow cache.",
        len(cache.refused_ports),
    )
    peers = _of_peer(
        "weft_peer_flow_cache", "1 when flows to and from this peer can use the flow cache."
    )
    for each in (*report.forwarders, *report.paths):
        peers.add_metric((each.peer.hex(":"), printable(each.nick)), int(each.not_cached == ""))
    yield peers


def _of_peer(name: str, documentation: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, documentation, labels=_PEER_LABELS)


def _gauge(name: str, documentation: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, documentation, value=value)


def _counter(name: str, documentation: str, value: float) -> CounterMetricFamily:
    return CounterMetricFamily(name, documentation, value=value)


def names_metrics(view: NamesView) -> Iterator[Metric]:
    """Yield the DNS metrics: first the one that Weave Net has, then Weftnet's own."""
    yield GaugeMetricFamily("weave_dns_entries", "Number of DNS entries.", value=view.own)
    yield GaugeMetricFamily(
        "weft_dns_names",
        "DNS entries of all hosts that this node knows, not counting deleted entries.",
        value=view.living,
    )
    for name, documentation in (
        ("queries", "Queries that this node's DNS server received."),
        ("forwarded", "DNS queries forwarded to the host's resolvers."),
        (
            "unanswered",
            (
                "Forwarded DNS queries that ended in SERVFAIL, for example "
                "because no resolver responded."
            ),
        ),
        ("damaged", "Malformed messages about DNS entries that this node received from peers."),
    ):
        yield CounterMetricFamily(f"weft_dns_{name}", documentation, value=view.counters[name])


def host_metrics(view: HostView) -> Iterator[Metric]:
    """Yield the metrics of the host's packet filter, bridge and exposed addresses."""
    for name, documentation in (
        (
            "reconciles",
            "Times that the node compared the host's packet filter with the rules that it needs.",
        ),
        (
            "restored",
            (
                "Times that the node restored its packet filter rules after "
                "they were changed or removed."
            ),
        ),
        ("failures", "Failed attempts to read or change the host's packet filter."),
        (
            "bridge_changes",
            (
                "Settings of the overlay's bridge that the node changed because they differed "
                "from the required values."
            ),
        ),
        (
            "loops",
            (
                "Times that the node blocked a link to another bridge or LAN, because the link "
                "would have formed a loop."
            ),
        ),
    ):
        yield CounterMetricFamily(f"weft_host_{name}", documentation, value=view.counters[name])
    yield GaugeMetricFamily(
        "weft_exposed_addresses",
        "IP addresses that the host has on the overlay's bridge, such as those from weft expose.",
        value=len(view.exposed),
    )


def _protections(drops: Drops) -> Iterator[Metric]:
    family = CounterMetricFamily(
        "weft_port_security_drops",
        "Frames of this container or pod that port security has dropped. The series ends with its "
        "sender, or an hour after the last drop.",
        labels=("sender",),
    )
    for name, count in drops.port_security.items():
        family.add_metric((printable(name),), count)
    yield family
    yield _counter(
        "weft_router_port_drops",
        "Packets from containers that were dropped because they went to a router's port outside "
        "the overlay. The count restarts an hour after the last drop.",
        drops.router_ports,
    )


def policy_metrics(view: PolicyView) -> Iterator[Metric]:
    """Yield the metrics of network policy."""
    yield GaugeMetricFamily(
        "weft_policies", "Network policies that this node knows.", value=len(view.policies)
    )
    yield GaugeMetricFamily(
        "weft_policy_pods",
        "Pods on this host that at least one network policy selects.",
        value=view.pods,
    )
    yield GaugeMetricFamily(
        "weft_policy_stale_seconds",
        "Time for which a fault has kept this node from receiving network policy updates from the "
        "API server; 0 if there is no fault.",
        value=view.stale_s,
    )
    yield CounterMetricFamily(
        "weft_policy_restored",
        "Times that the node restored its network policy rules after another "
        "program had changed them.",
        value=view.repairs,
    )
    accepted = CounterMetricFamily(
        "weft_policy_accepted_connections",
        "New connections that this network policy allowed on this host.",
        labels=("policy",),
    )
    denied = CounterMetricFamily(
        "weft_policy_denied_packets",
        "Packets that this network policy denied on this host.",
        labels=("policy",),
    )
    audited = CounterMetricFamily(
        "weft_policy_audited_packets",
        "Packets that this network policy would have denied on this host if audit mode were off.",
        labels=("policy",),
    )
    for each in view.policies:
        audited.add_metric((str(each.policy),), each.audited)
        accepted.add_metric((str(each.policy),), each.accepted)
        denied.add_metric((str(each.policy),), each.denied)
    yield accepted
    yield denied
    yield audited
    yield from _domain_metrics(view.domains)


def _domain_metrics(counts: DomainCounts) -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "weft_policy_domain_addresses",
        "Pairs of domain name and IP address that this node has learned from DNS responses to its "
        "pods, for egress rules with domain names.",
        value=counts.entries,
    )
    yield CounterMetricFamily(
        "weft_policy_domain_evictions",
        "IP addresses learned for egress rules with domain names that were removed early, because "
        "their pod had reached its limit of addresses.",
        value=counts.evicted,
    )
    packets = CounterMetricFamily(
        "weft_policy_dns_packets",
        "DNS response packets to pods that have egress rules with domain names, by result: parsed "
        "(read), dropped because the pod exceeded a limit (over_limit), or dropped because the "
        "node did not handle them in time (late).",
        labels=("result",),
    )
    for result in ("read", "over_limit", "late"):
        packets.add_metric((result,), getattr(counts, result))
    yield packets
