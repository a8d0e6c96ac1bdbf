"""The calculation of the published figures from the measurements; no I/O.

A ratio is a median over a median, both from the same run; its spread is the smallest and the
largest ratio of a single round. :mod:`bench.targets` describes the keys.
"""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field
from typing import Any

import msgspec

from bench.attach.run import AttachResult
from bench.cluster.run import ClusterResult
from bench.cluster_size.run import ClusterSizeResult
from bench.commands.run import CommandResult
from bench.dns.run import DnsResult
from bench.docker.run import DockerResult
from bench.host_restart.run import HostRestartResult
from bench.ipam.run import IpamResult
from bench.kubernetes.run import KubernetesResult
from bench.mesh import join
from bench.mesh.result import MeshResult
from bench.node_start.run import REFERENCE, NodeStartResult
from bench.policy.export import ExportResult
from bench.policy.run import PolicyResult
from bench.policy.size import SizeResult
from bench.startup.run import StartupResult
from bench.system import limit
from bench.system.ciphers import CipherResult
from bench.system.families import FamilyResult
from bench.system.keys import KeysResult
from bench.system.networks import NetworksResult
from bench.system.run import UDP_LARGE_PAYLOADS, SystemResult
from bench.targets import Goal
from bench.underlays.run import UnderlayResult
from bench.wan.run import WanResult

SMALL_PAYLOAD = 64


class Benchmark(msgspec.Struct):
    """One entry of pytest-benchmark's JSON, with the fields used here."""

    name: str
    group: str | None
    extra_info: dict[str, Any]
    stats: dict[str, Any]

    @property
    def median_s(self) -> float:
        """Median time of a round in seconds."""
        return float(self.stats["median"])


class BenchmarkFile(msgspec.Struct):
    """The content of pytest-benchmark's JSON file."""

    benchmarks: list[Benchmark]


@dataclass(slots=True)
class Figures:
    """The figures by key, with ``spread`` (lowest, highest) where rounds were repeated."""

    values: dict[str, float] = field(default_factory=dict)
    spread: dict[str, tuple[float, float]] = field(default_factory=dict)

    def put(self, key: str, value: float, singles: list[float] | None = None) -> None:
        """Add one figure. ``singles`` are the values of single rounds."""
        self.values[key] = round(value, 4)
        if singles:
            self.spread[key] = (min(singles), max(singles))

    def verdict(self, goal: Goal) -> str:
        """Return the verdict: ``aim``, ``reach``, ``missed``, ``not measured`` or ``no target``."""
        value = self.values.get(goal.key)
        if value is None:
            return "not measured"
        if goal.reach is None:
            return "no target"
        aimed = self.values[goal.aim_key or goal.key]
        if goal.aim is not None and goal.meets(aimed, goal.aim):
            return "aim"
        return "reach" if goal.meets(value, goal.reach) else "missed"


def _ratio(figures: Figures, key: str, ours: list[float], theirs: list[float]) -> None:
    singles = [one / other for one, other in zip(ours, theirs, strict=True)]
    figures.put(key, statistics.median(ours) / statistics.median(theirs), singles)


def _worst(figures: Figures, key: str, among: list[str]) -> None:
    """Add the lowest of some figures under another key."""
    if worst := min(among, key=figures.values.__getitem__, default=""):
        figures.put(key, figures.values[worst], list(figures.spread[worst]))


def _add_flow_cache(figures: Figures, result: SystemResult) -> None:
    """Add what the flow cache gains between hosts and on one, and what it costs other traffic."""
    for key, measured, other in (
        ("tcp1_over_uncached", result.tcp1_gbps, "uncached"),
        ("rr_over_uncached", result.rr_per_s, "uncached"),
        ("crr_over_uncached", result.crr_per_s, "uncached"),
        ("service_rr_over_uncached", result.service_rr_per_s, "uncached"),
        ("host_rr_over_unhooked", result.host_rr_per_s, "uncached"),
        ("local_tcp1_over_bridge", result.local.tcp1_gbps, "bridge"),
        ("local_rr_over_bridge", result.local.rr_per_s, "bridge"),
        ("local_redis_over_bridge", result.local.redis_per_s, "bridge"),
    ):
        if measured:
            _ratio(figures, key, measured["weft"], measured[other])


def _add_large_udp(figures: Figures, result: SystemResult) -> None:
    """Add the ratio to kernel VXLAN for each size of large datagrams, and the worse of them."""
    keys = []
    for size in UDP_LARGE_PAYLOADS:
        keys.append(f"udp{size}_pps_over_vxlan")
        _ratio(figures, keys[-1], result.udp_pps["weft"][size], result.udp_pps["vxlan"][size])
    _worst(figures, "udp_large_over_vxlan", keys)


def add_system(figures: Figures, result: SystemResult) -> None:
    """Add the figures of whole nodes, and the medians that they come from."""
    small = {variant: by_size[SMALL_PAYLOAD] for variant, by_size in result.udp_pps.items()}
    _ratio(figures, "tcp1_over_vxlan", result.tcp1_gbps["weft"], result.tcp1_gbps["vxlan"])
    _ratio(figures, "tcp4_over_vxlan", result.tcp4_gbps["weft"], result.tcp4_gbps["vxlan"])
    _ratio(figures, "udp64_pps_over_vxlan", small["weft"], small["vxlan"])
    _add_large_udp(figures, result)
    tcp1, cut = result.tcp1_gbps, result.tcp1_cut_gbps
    _ratio(figures, "sleeve_tcp1_over_vxlan", tcp1["sleeve"], tcp1["vxlan"])
    _ratio(figures, "pipeline_tcp1_over_vxlan", tcp1["pipeline"], tcp1["vxlan"])
    _ratio(figures, "rr_over_vxlan", result.rr_per_s["weft"], result.rr_per_s["vxlan"])
    _ratio(figures, "crr_over_vxlan", result.crr_per_s["weft"], result.crr_per_s["vxlan"])
    _ratio(figures, "tcp1_over_vxlan_cut", cut["weft"], cut["vxlan"])
    _ratio(figures, "redis_over_vxlan", result.redis_per_s["weft"], result.redis_per_s["vxlan"])
    _add_flow_cache(figures, result)
    cores = result.router_cores_per_gbps
    figures.put("router_cores_per_gbps", statistics.median(cores), cores)
    added = [
        ours - raw for ours, raw in zip(result.rtt_us["weft"], result.rtt_us["raw"], strict=True)
    ]
    medians = {name: statistics.median(values) for name, values in result.rtt_us.items()}
    figures.put("rtt_added_us", medians["weft"] - medians["raw"], added)
    over = [
        ours - its for ours, its in zip(result.rtt_us["weft"], result.rtt_us["vxlan"], strict=True)
    ]
    figures.put("rtt_over_vxlan_us", medians["weft"] - medians["vxlan"], over)
    _ratio(figures, "rtt_over_socat", result.lone_rtt_us["sleeve"], result.lone_rtt_us["socat"])
    busiest = max(result.idle, key=lambda idle: idle.cpu_percent)
    figures.put("idle_cpu_percent", busiest.cpu_percent, [one.cpu_percent for one in result.idle])
    figures.put("idle_wakeups_per_s", max(idle.wakeups_per_s for idle in result.idle))
    figures.put("router_rss_mb", max(result.router_rss_mb), result.router_rss_mb)
    _ratio(figures, "loss1_tcp_over_raw", result.loss_gbps["weft"], result.loss_gbps["raw"])
    _ratio(figures, "tcp1_over_raw", result.tcp1_gbps["weft"], result.tcp1_gbps["raw"])
    for measured, unit, name in (
        (result.tcp1_gbps, "gbps", "tcp1"),
        (result.tcp4_gbps, "gbps", "tcp4"),
        (result.rr_per_s, "per_s", "rr"),
        (result.crr_per_s, "per_s", "crr"),
        (result.redis_per_s, "per_s", "redis"),
        (result.service_rr_per_s, "per_s", "service_rr"),
        (result.host_rr_per_s, "per_s", "host_rr"),
        (result.local.tcp1_gbps, "gbps", "local_tcp1"),
        (result.local.rr_per_s, "per_s", "local_rr"),
        (result.local.redis_per_s, "per_s", "local_redis"),
        (small, "pps", "udp64"),
        (result.rtt_us, "us", "rtt"),
        (result.lone_rtt_us, "us", "lone_rtt"),
        (result.under_load.loaded_us, "us", "loaded_rtt"),
        (result.loss_gbps, "gbps", "loss1_tcp1"),
    ):
        for variant, values in measured.items():
            if values:
                figures.put(f"{name}_{variant}_{unit}", statistics.median(values), values)


def add_underlays(figures: Figures, result: UnderlayResult) -> None:
    """Add the figures of underlays that refuse offloads; of bursts the worst size of a group."""
    for prefix, found in (("", result.own), ("debian_", result.debian)):
        if found is None:
            continue
        for name, ours in found.weft_gbps.items():
            _ratio(figures, f"{prefix}tcp_{name}_over_host", ours, found.host_gbps[name])
            figures.put(f"{prefix}tcp_{name}_weft_gbps", statistics.median(ours), ours)
        if arrived := found.bursts_arrived:
            figures.put(f"{prefix}udp_bursts_arrived", min(arrived), arrived)
        for path, lost in found.steady_lost.items():
            suffix = "" if path == "weft" else f"_{path}"
            figures.put(f"{prefix}udp_50m_lost{suffix}", statistics.median(lost), lost)


def add_wan(figures: Figures, result: WanResult) -> None:
    """Add the figures of WAN lines; the keys of other overlays end in their names."""
    for key, by_variant in result.rounds.items():
        for variant, values in by_variant.items():
            suffix = "" if variant == "weft" else f"_{variant}"
            figures.put(key + suffix, statistics.median(values), values)
    bursts = [result.rounds[f"wan_{line}_arrived"]["weft"] for line in ("uplink", "stream")]
    figures.put("wan_bursts_arrived", min(map(statistics.median, bursts)), list(map(min, *bursts)))


def add_ciphers(figures: Figures, result: CipherResult) -> None:
    """Add the ratios to unencrypted traffic, to the limit and to the rivals, and the medians."""
    tcp, udp = result.tcp1_gbps, result.udp64_pps
    for cipher in ("secretbox", "gcm"):
        _ratio(figures, f"tcp1_{cipher}_over_plain", tcp[cipher], tcp["plain"])
        _ratio(figures, f"udp64_{cipher}_over_plain", udp[cipher], udp["plain"])
    rr, crr, redis = result.rr_per_s, result.crr_per_s, result.redis_per_s
    idle, loaded = result.under_load.idle_us, result.under_load.loaded_us
    compared = {"tcp1": tcp, "rr": rr, "crr": crr, "redis": redis, "loaded_rtt": loaded}
    _ratio(figures, "gcm_loaded_rtt_over_idle", loaded["gcm"], idle["gcm"])
    _ratio(figures, "gcm_tcp1_over_limit", tcp["gcm"], tcp[limit.VARIANT])
    for rival in result.rivals:
        for name, measured in compared.items():
            _ratio(figures, f"gcm_{name}_over_{rival}", measured["gcm"], measured[rival])
    for name, measured in (
        ("tcp1_gbps", tcp),
        ("udp64_pps", udp),
        ("rr_per_s", rr),
        ("crr_per_s", crr),
        ("redis_per_s", redis),
        ("rtt_us", idle),
        ("loaded_rtt_us", loaded),
    ):
        for variant, values in measured.items():
            # a separate key each, since these are only comparable with one another
            figures.put(f"cipher_{variant}_{name}", statistics.median(values), values)


def add_keys(figures: Figures, result: KeysResult) -> None:
    """Add the figures of host keys."""
    tcp = result.tcp1_gbps
    _ratio(figures, "keys_tcp1_over_password", tcp["keys"], tcp["password"])
    figures.put("revoke_ms", statistics.median(result.revoke_ms), result.revoke_ms)


def add_families(figures: Figures, result: FamilyResult) -> None:
    """Add the ratios of IPv6 to kernel VXLAN over IPv6, and to IPv4."""
    tcp, reference = result.tcp1_gbps, result.reference_gbps
    _ratio(figures, "underlay6_over_vxlan6", tcp["underlay6"], reference["vxlan6"])
    _ratio(figures, "all6_over_vxlan6", tcp["underlay6-tcp6"], reference["vxlan6-tcp6"])
    _ratio(figures, "tcp6_over_tcp4", tcp["clear-tcp6"], tcp["clear"])
    _ratio(figures, "gcm_tcp6_over_tcp4", tcp["gcm-tcp6"], tcp["gcm"])
    _ratio(figures, "underlay6_over_underlay4", tcp["underlay6"], tcp["clear"])
    _ratio(figures, "all6_over_all4", tcp["underlay6-tcp6"], tcp["clear"])


def add_mesh(figures: Figures, result: MeshResult) -> None:
    """Add the figures of the mesh: the cost of a real node, and the protocol's growth."""
    scale, failover = result.scale, result.failover
    figures.put("relay_upgrade_lost", failover.upgrade_lost)
    figures.put("relay_upgrade_doubled", failover.upgrade_doubled)
    rounds = {
        "handshakes_per_s": scale.handshakes_per_s,
        f"join_{scale.peers}_kb": scale.join_kb,
        f"converge_{scale.peers}_intervals": scale.converge_intervals,
        "direct_path_ms": result.direct_path_ms,
        "relay_failover_ms": list(map(max, failover.dead_relay_ms, failover.hung_relay_ms)),
        "udp_failover_ms": failover.udp_cut_ms,
        "relay_upgrade_gap_ms": failover.upgrade_gap_ms,
        **join.rounds(result.joins),
    }
    for cost in result.node:
        suffix = "" if cost.gossip == "part" else f"_{cost.gossip}"
        key = f"control_cpu_percent_{cost.peers}{suffix}"
        figures.put(key, statistics.median(cost.cpu_percent), cost.cpu_percent)
        figures.put(f"control_rss_mb_{cost.peers}{suffix}", cost.rss_mb)
    for thin in result.thin:
        size, changes = thin.peers, thin.changes
        # periodic work falls unevenly on the intervals
        figures.put(f"idle_{size}_cpu_percent", statistics.mean(thin.cpu_percent), thin.cpu_percent)
        figures.put(f"idle_{size}_router_cpu_percent", statistics.mean(thin.router_cpu_percent))
        figures.put(f"idle_{size}_kb_per_s", thin.received_kb_per_s)
        figures.put(f"topology_{size}_mb", thin.control_mb)
        figures.put(f"topology_{size}_router_mb", thin.router_mb)
        figures.put(f"status_{size}_ms", changes.status_ms)
        rounds[f"change_{size}_ms"] = changes.control_ms
        rounds[f"change_{size}_router_ms"] = changes.router_ms
    for key, values in rounds.items():
        figures.put(key, statistics.median(values), values)
    for stable in scale.growth:
        suffix = f"{stable.peers}_{stable.received}"
        figures.put(f"gossip_sent_bytes_per_s_{suffix}", stable.sent_bytes_per_s)
        figures.put(f"gossip_received_bytes_per_s_{suffix}", stable.received_bytes_per_s)
        figures.put(f"gossip_cpu_percent_{suffix}", stable.cpu_percent)
        figures.put(f"routes_ms_{suffix}", stable.routes_ms)


def add_dns(figures: Figures, result: DnsResult) -> None:
    """Add the figures of names: the node's next to dnsmasq's, and the cost of a large table."""
    rates = {name: [one.per_second for one in loads] for name, loads in result.rate.items()}
    _ratio(figures, "dns_local_over_dnsmasq", rates["weft"], rates["dnsmasq"])
    for name, values in rates.items():
        figures.put(f"dns_local_{name}_per_s", statistics.median(values), values)
    for kind, waits in (("local", result.local), ("forward", result.forward)):
        ours = [one.median_us for one in waits["weft"]]
        theirs = [one.median_us for one in waits["dnsmasq"]]
        added = [one - other for one, other in zip(ours, theirs, strict=True)]
        median = statistics.median(ours) - statistics.median(theirs)
        figures.put(f"dns_{kind}_added_us", median, added)
        figures.put(f"dns_{kind}_weft_us", statistics.median(ours), ours)
        figures.put(f"dns_{kind}_dnsmasq_us", statistics.median(theirs), theirs)
    seconds = [one.seconds for one in result.merged]
    figures.put("dns_merge_s", statistics.median(seconds), seconds)
    figures.put("dns_rss_mb", max(one.rss_mb for one in result.merged))


def add_ipam(figures: Figures, result: IpamResult) -> None:
    """Add the figures of address allocation, and the disk's speed in the same run."""
    for callers, loads in result.loads.items():
        rates = [load.per_second for load in loads]
        figures.put(f"allocs_per_s_{callers}", statistics.median(rates), rates)
        waits = [load.median_us for load in loads]
        figures.put(f"alloc_wait_{callers}_us", statistics.median(waits), waits)
    for key, values in (
        ("disk_commits_per_s", [disk.commits_per_s for disk in result.disk]),
        ("disk_syncs_per_s", [disk.syncs_per_s for disk in result.disk]),
    ):
        figures.put(key, statistics.median(values), values)
    figures.put("allocs_control_rss_mb", result.control_rss_mb)
    merging = result.merging
    figures.put("merge_1000_ms", statistics.median(merging.news), merging.news)
    figures.put("merge_1000_same_ms", statistics.median(merging.same), merging.same)
    figures.put("encode_1000_ms", statistics.median(merging.encode), merging.encode)
    if result.donation is not None:
        figures.put("donation_5000_kb", result.donation.size / 1000)
        figures.put("donation_5000_merge_ms", result.donation.merge_ms)
    if result.full_range is not None:
        figures.put("full_range_s", result.full_range.seconds)
        figures.put("full_range_rss_mb", result.full_range.rss_mb)


def add_attach(figures: Figures, result: AttachResult) -> None:
    """Add the figures of attaching containers, with the rounds' medians as spread."""
    for name, key in (
        ("weft", "attach_median_ms"),
        ("ip", "attach_ip_ms"),
        ("bridge", "attach_bridge_plugin_ms"),
    ):
        if rounds := result.ways.get(name):
            figures.put(key, _pooled(rounds), list(map(statistics.median, rounds)))
    ours = sorted(value for one in result.ways["weft"] for value in one)
    figures.put("attach_p99_ms", ours[min(len(ours) - 1, len(ours) * 99 // 100)])
    figures.put(
        "detach_median_ms", _pooled(result.detach), list(map(statistics.median, result.detach))
    )
    for name, key in (("ip", "attach_over_ip"), ("bridge", "attach_over_bridge_plugin")):
        if theirs := result.ways.get(name):
            medians = [list(map(statistics.median, each)) for each in (result.ways["weft"], theirs)]
            _ratio(figures, key, *medians)


def add_networks(figures: Figures, result: NetworksResult) -> None:
    """Add the cost of isolated networks, between two hosts and on one."""
    rates = result.crr_per_s
    _ratio(figures, "crr_200_networks_over_none", rates["named"], rates["none"])
    _ratio(figures, "local_crr_200_networks_over_none", rates["named-local"], rates["none-local"])


def add_docker(figures: Figures, result: DockerResult) -> None:
    """Add the figures of a real Docker."""
    on_weave, on_bridge = result.run_ms["weave"], result.run_ms["user-bridge"]
    figures.put("docker_run_ms", statistics.median(on_weave), on_weave)
    for key, ours in (
        ("docker_run_over_user_bridge", result.run_ms["named"]),
        ("docker_run_weave_over_user_bridge", on_weave),
    ):
        ratios = [one / other for one, other in zip(ours, on_bridge, strict=True)]
        figures.put(key, statistics.median(ratios), ratios)
    for key, times in (
        ("reattach_ms", result.reattach_ms),
        ("reattach_after_start_ms", result.after_start_ms),
    ):
        figures.put(key, statistics.median(times), times)


def add_commands(figures: Figures, result: CommandResult) -> None:
    """Add the processor time of short commands as multiples of Python's own start."""
    for name, times in result.commands_s.items():
        _ratio(figures, f"weft_{name}_over_python", times, result.python_s)
    slowest = max(result.commands_s.values(), key=statistics.median)
    _ratio(figures, "commands_over_python", slowest, result.python_s)


def add_node_start(figures: Figures, result: NodeStartResult) -> None:
    """Add the costs of a node, and their ratios to those of the earlier release."""
    for key in result.ours[0].__struct_fields__:
        ours = [getattr(each, key) for each in result.ours]
        figures.put(key, statistics.median(ours), ours)
        if theirs := [getattr(each, key) for each in result.reference]:
            _ratio(figures, f"{key.rpartition('_')[0]}_over_{REFERENCE}", ours, theirs)


def add_host_restart(figures: Figures, result: HostRestartResult) -> None:
    """Add the gap and the duration of each command, and the worse of each round's two handovers."""
    both = zip(result.by_set, result.by_upgrade, strict=True)
    rounds = {"host_restart_gap_ms": [max(one.gap_ms, other.gap_ms) for one, other in both]}
    for name, restarts in (
        ("set", result.by_set),
        ("upgrade", result.by_upgrade),
        ("systemctl", result.by_systemctl),
    ):
        rounds[f"host_{name}_gap_ms"] = [each.gap_ms for each in restarts]
        rounds[f"host_{name}_s"] = [each.command_s for each in restarts]
    for key, values in rounds.items():
        figures.put(key, statistics.median(values), values)


def _pooled(rounds: list[list[float]]) -> float:
    return statistics.median(value for one in rounds for value in one)


def add_cluster(figures: Figures, result: ClusterResult) -> None:
    """Add the figures of a large cluster: control's cost in addition to that of a single node."""
    figures.put("nodes_1000_cpu_percent", result.nodes_cpu_percent - result.alone_cpu_percent)
    figures.put("nodes_1000_rss_mb", result.nodes_rss_mb - result.alone_rss_mb)


def add_kubernetes(figures: Figures, result: KubernetesResult) -> None:
    """Add the figures of a real Kubernetes; of silence and memory the worst node's."""
    figures.put("apply_to_ready_s", result.apply_to_ready_s)
    _ratio(figures, "pod_start_over_bridge", result.sandbox_ms["weft"], result.sandbox_ms["bridge"])
    for plugin, times in result.sandbox_ms.items():
        figures.put(f"pod_start_{plugin}_ms", statistics.median(times), times)
    figures.put("update_gap_ms", result.update_gap_ms)
    figures.put("update_lost_pings", result.update_lost_pings)
    figures.put("kill_gap_ms", max(result.kill_gap_ms), result.kill_gap_ms)
    figures.put("pod_rss_mb", max(result.pod_rss_mb), result.pod_rss_mb)
    idle, saturated = result.idle, result.saturated
    _ratio(figures, "saturated_tcp_over_idle", saturated.tcp_mbps, idle.tcp_mbps)
    _ratio(figures, "saturated_pod_start_over_idle", saturated.sandbox_ms, idle.sandbox_ms)
    for load, each in (("idle", idle), ("saturated", saturated)):
        figures.put(f"{load}_tcp_mbps", statistics.median(each.tcp_mbps), each.tcp_mbps)
        figures.put(f"{load}_pod_start_ms", statistics.median(each.sandbox_ms), each.sandbox_ms)


def add_cluster_size(figures: Figures, result: ClusterSizeResult) -> None:
    """Add what the largest cluster costs a node."""
    figures.put("cluster_5000_rss_mb", result.rss_mb)
    figures.put("cluster_5000_start_mb", result.start_mb)
    figures.put("cluster_5000_start_s", result.start_s)
    figures.put("cluster_5000_cpu_percent", statistics.mean(result.cpu_percent), result.cpu_percent)
    figures.put("cluster_5000_flows_cpu_percent", result.flows_cpu_percent)
    figures.put("add_5000_ms", statistics.median(result.add_ms), result.add_ms)
    _ratio(figures, "add_5000_over_empty", result.add_ms, result.empty_add_ms)


def add_policy_size(figures: Figures, result: SizeResult) -> None:
    """Add the figures of network policy at large sizes."""
    for key, rounds in (
        ("policy_large_s", result.large_s),
        ("policy_large_pod_start_s", result.pod_start_s),
        ("policy_round_150k_ms", result.round_ms),
    ):
        figures.put(key, statistics.median(rounds), rounds)


def add_policy(figures: Figures, result: PolicyResult) -> None:
    """Add the figures of network policy."""
    tcp, new = result.tcp1_gbps, result.connections_per_s
    _ratio(figures, "policy_tcp1_over_none", tcp["all"], tcp["none"])
    _ratio(figures, "policy_cps_over_none", new["all"], new["none"])
    figures.put("policy_change_ms", statistics.median(result.change_ms), result.change_ms)
    figures.put("policy_first_syn_percent", result.first_syn_percent)
    figures.put("policy_full_s", result.full_s)
    figures.put("policy_rss_mb", result.rss_mb)


def add_export(figures: Figures, result: ExportResult) -> None:
    """Add the figures of reading an export; of YAML and JSON, the worse one counts."""
    figures.put("explain_5000_rss_mb", max(result.rss_mb.values()))
    figures.put("explain_5000_s", max(result.cpu_s.values()))


def add_startup(figures: Figures, result: StartupResult) -> None:
    """Add the figures of a pod's start. A round's value is its median call."""
    rounds = {
        "stub": result.stub,
        "add": result.add,
        "add_dual": result.add_dual,
        "bridge": result.bridge,
        "hostlocal": result.host_local,
        "reference_hostlocal": result.reference_host_local,
    }
    medians = {name: [statistics.median(one) for one in calls] for name, calls in rounds.items()}
    for name, key in (
        ("stub", "stub_ms"),
        ("add", "add_median_ms"),
        ("bridge", "bridge_add_median_ms"),
        ("hostlocal", "hostlocal_add_median_ms"),
        ("reference_hostlocal", "reference_hostlocal_add_median_ms"),
    ):
        in_ms = [value * 1e3 for value in medians[name]]
        figures.put(key, statistics.median(in_ms), in_ms)
    calls = sorted(value for one in result.add for value in one)
    figures.put("add_p99_ms", calls[int(len(calls) * 0.99) - 1] * 1e3)
    _ratio(figures, "add_over_bridge", medians["add"], medians["bridge"])
    if result.add_dual:  # stored results of earlier releases lack it
        _ratio(figures, "add_dual_over_single", medians["add_dual"], medians["add"])
    _ratio(
        figures,
        "hostlocal_over_reference",
        medians["hostlocal"],
        medians["reference_hostlocal"],
    )
    figures.put(f"add_{result.many}_s", result.many_s)


def _seconds(found: list[Benchmark], parameter: str, amount: int) -> dict[int, float]:
    """Return the median time of a batch in both directions together, by repetition.

    Raises:
        ValueError: one of the two directions is missing.
    """
    by_repetition: dict[int, dict[str, float]] = {}
    for one in found:
        if one.extra_info[parameter] == amount:
            ways = by_repetition.setdefault(int(one.extra_info["repetition"]), {})
            ways[str(one.extra_info["way"])] = one.median_s
    if not by_repetition or any(len(ways) != 2 for ways in by_repetition.values()):
        raise ValueError(f"incomplete measurements for {amount} {parameter}")
    return {number: sum(ways.values()) for number, ways in by_repetition.items()}


def _scale(
    figures: Figures, key: str, found: list[Benchmark], parameter: str, few: int, many: int
) -> None:
    """Add the ratio of packets per second with many and with few entries, in both directions."""
    small, large = _seconds(found, parameter, few), _seconds(found, parameter, many)
    ratios = [small[number] / large[number] for number in small]
    figures.put(key, statistics.median(small.values()) / statistics.median(large.values()), ratios)


def _add_workers(figures: Figures, found: list[Benchmark]) -> None:
    """Add what a second worker gains in each direction, and the worse of both."""
    keys = []
    for way in sorted({one.extra_info["way"] for one in found}):
        by_workers = (
            [
                one.median_s
                for one in found
                if (one.extra_info["way"], one.extra_info["workers"]) == (way, workers)
            ]
            for workers in (1, 2)
        )
        keys.append(f"workers2_over_1_{way}")
        _ratio(figures, keys[-1], *by_workers)
    _worst(figures, "workers2_over_1", keys)


def add_stages(figures: Figures, measured: BenchmarkFile) -> None:
    """Add the figures about the size of the tables, and about the number of workers."""
    _add_workers(figures, [one for one in measured.benchmarks if one.group == "scale-workers"])
    for path, suffix in (("sockets", ""), ("stages", "_stages_only")):
        for group, key, parameter, few, many in (
            ("scale-macs", "fdb_100k_pps_over_10", "macs", 10, 100_000),
            ("scale-peers", "peers_1000_pps_over_10", "peers", 10, 1000),
        ):
            found = [
                one
                for one in measured.benchmarks
                if one.group == group and one.extra_info["make_path"] == path
            ]
            if found:
                _scale(figures, key + suffix, found, parameter, few, many)


def stage_table(benchmarks: list[Benchmark]) -> dict[str, dict[tuple[int, int], Benchmark]]:
    """Return the measurements of each stage, by frame bytes and frames in the batch."""
    table: dict[str, dict[tuple[int, int], Benchmark]] = {}
    for one in benchmarks:
        info = one.extra_info
        if one.group is None or one.group.startswith("scale") or info.get("frames", 1000) > 64:
            continue
        if one.group in ("checksum", "parse"):
            continue
        stage = f"{one.group} {info['way']}" if "way" in info else one.group
        table.setdefault(stage, {})[int(info["frame_bytes"]), int(info["frames"])] = one
    return table
