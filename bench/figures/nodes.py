"""The calculation of the figures for a node: large meshes, start and restart, and commands."""

from __future__ import annotations

import statistics

from bench.figures import Figures
from bench.mesh import join
from bench.mesh.result import MeshResult
from bench.node.commands import CommandResult
from bench.node.host_restart import HostRestartResult
from bench.node.start import REFERENCE, NodeStartResult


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
        "relay_failover_ms": list(
            map(max, failover.dead_relay_ms, failover.hung_relay_ms, strict=False)
        ),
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


def add_commands(figures: Figures, result: CommandResult) -> None:
    """Add the processor time of short commands as multiples of Python's own start."""
    for name, times in result.commands_s.items():
        figures.put_ratio(f"weft_{name}_over_python", times, result.python_s)
    slowest = max(result.commands_s.values(), key=statistics.median)
    figures.put_ratio("commands_over_python", slowest, result.python_s)


def add_node_start(figures: Figures, result: NodeStartResult) -> None:
    """Add the costs of a node, and their ratios to those of the earlier release."""
    for key in result.ours[0].__struct_fields__:
        ours = [getattr(each, key) for each in result.ours]
        figures.put(key, statistics.median(ours), ours)
        if theirs := [getattr(each, key) for each in result.reference]:
            figures.put_ratio(f"{key.rpartition('_')[0]}_over_{REFERENCE}", ours, theirs)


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
