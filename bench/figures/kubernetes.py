"""The calculation of the figures for Kubernetes clusters and for network policy."""

from __future__ import annotations

import statistics

from bench.figures import Figures
from bench.kubernetes.installation import KubernetesResult
from bench.kubernetes.size import ClusterSizeResult
from bench.policy.export import ExportResult
from bench.policy.run import PolicyResult
from bench.policy.size import SizeResult


def add_kubernetes(figures: Figures, result: KubernetesResult) -> None:
    """Add the figures of a real Kubernetes; of silence and memory the worst node's."""
    figures.put("apply_to_ready_s", result.apply_to_ready_s)
    figures.put_ratio(
        "pod_start_over_bridge", result.sandbox_ms["weft"], result.sandbox_ms["bridge"]
    )
    for plugin, times in result.sandbox_ms.items():
        figures.put(f"pod_start_{plugin}_ms", statistics.median(times), times)
    figures.put("update_gap_ms", result.update_gap_ms)
    figures.put("update_lost_pings", result.update_lost_pings)
    figures.put("kill_gap_ms", max(result.kill_gap_ms), result.kill_gap_ms)
    figures.put("pod_rss_mb", max(result.pod_rss_mb), result.pod_rss_mb)
    idle, saturated = result.idle, result.saturated
    figures.put_ratio("saturated_tcp_over_idle", saturated.tcp_mbps, idle.tcp_mbps)
    figures.put_ratio("saturated_pod_start_over_idle", saturated.sandbox_ms, idle.sandbox_ms)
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
    figures.put_ratio("add_5000_over_empty", result.add_ms, result.empty_add_ms)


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
    figures.put_ratio("policy_tcp1_over_none", tcp["all"], tcp["none"])
    figures.put_ratio("policy_cps_over_none", new["all"], new["none"])
    figures.put("policy_change_ms", statistics.median(result.change_ms), result.change_ms)
    figures.put("policy_first_syn_percent", result.first_syn_percent)
    figures.put("policy_full_s", result.full_s)
    figures.put("policy_rss_mb", result.rss_mb)


def add_export(figures: Figures, result: ExportResult) -> None:
    """Add the figures of reading an export; of YAML and JSON, the worse one counts."""
    figures.put("explain_5000_rss_mb", max(result.rss_mb.values()))
    figures.put("explain_5000_s", max(result.cpu_s.values()))
