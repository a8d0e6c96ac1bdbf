"""Tests of how ratios, spreads and met targets are computed from made-up measurements."""

from __future__ import annotations

from typing import Any

import pytest

from bench.containers.startup import StartupResult
from bench.figures import Figures
from bench.figures.containers import add_attach, add_ipam, add_startup
from bench.figures.datapath import add_ciphers, add_system
from bench.figures.nodes import add_commands, add_host_restart, add_mesh
from bench.figures.stages import Benchmark, BenchmarkFile, add_stages, stage_table
from bench.ipam.core import Merging
from bench.ipam.disk import DiskRates
from bench.ipam.full_range import FullRange
from bench.ipam.run import IpamResult, Load
from bench.mesh.result import (
    Changes,
    Failover,
    JoinCost,
    Joins,
    MeshResult,
    NodeCost,
    Scale,
    Stable,
    ThinCost,
)
from bench.node.commands import CommandResult
from bench.node.host_restart import HostRestartResult, Restart
from bench.targets import GOALS
from bench.targets.goal import Goal
from tests.bench.samples import attach_result, cipher_result, system_result


def goal(key: str) -> Goal:
    return next(one for one in GOALS if one.key == key)


def test_system_figures_are_ratios_of_medians_with_the_spread_of_rounds() -> None:
    figures = Figures()
    add_system(figures, system_result())
    assert figures.values["tcp1_over_vxlan"] == pytest.approx(8 / 20)
    assert list(figures.spread["tcp1_over_vxlan"]) == pytest.approx([7 / 30, 0.9])
    assert figures.values["udp64_pps_over_vxlan"] == pytest.approx(2.6)
    assert figures.values["rtt_added_us"] == pytest.approx(100)
    assert list(figures.spread["rtt_added_us"]) == pytest.approx([100, 200])
    assert figures.values["rtt_over_vxlan_us"] == pytest.approx(85)
    assert figures.values["rtt_over_socat"] == pytest.approx(0.5)
    assert figures.values["tcp1_over_vxlan_cut"] == pytest.approx(1)
    assert figures.values["sleeve_tcp1_over_vxlan"] == pytest.approx(8 / 20)
    assert figures.values["pipeline_tcp1_over_vxlan"] == pytest.approx(4 / 20)
    assert figures.values["rr_over_vxlan"] == pytest.approx(20 / 25)
    assert figures.values["crr_over_vxlan"] == pytest.approx(6 / 8)
    assert figures.values["router_cores_per_gbps"] == pytest.approx(0.002)
    assert figures.values["loss1_tcp_over_raw"] == pytest.approx(0.4)


def test_the_flow_cache_is_compared_with_the_same_path_without_it() -> None:
    figures = Figures()
    add_system(figures, system_result())
    assert figures.values["rr_over_uncached"] == pytest.approx(1.25)
    assert figures.spread["service_rr_over_uncached"] == pytest.approx((1.2, 1.8))
    assert figures.verdict(goal("service_rr_over_uncached")) == "aim"
    assert figures.values["host_rr_over_unhooked"] == pytest.approx(0.94)
    assert figures.verdict(goal("host_rr_over_unhooked")) == "missed"
    assert figures.values["local_tcp1_over_bridge"] == pytest.approx(1.5)
    assert figures.values["redis_over_vxlan"] == pytest.approx(1.2)


def test_uplinks_without_programs_give_no_figure_of_their_cost() -> None:
    figures, result = Figures(), system_result()
    result.host_rr_per_s = {}
    add_system(figures, result)
    assert figures.verdict(goal("host_rr_over_unhooked")) == "not measured"


def test_the_worse_node_counts() -> None:
    figures = Figures()
    add_system(figures, system_result())
    assert figures.values["idle_cpu_percent"] == pytest.approx(0.2)
    assert figures.values["idle_wakeups_per_s"] == pytest.approx(3)
    assert figures.values["router_rss_mb"] == pytest.approx(51)


def test_allocation_figures_are_medians_beside_what_the_disk_gave() -> None:
    figures = Figures()
    loads = {
        callers: [Load(9, 0, 1.0, rate, 50.0, 90.0) for rate in rates]
        for callers, rates in ((1, [900.0, 1200.0, 400.0]), (64, [9000.0, 2000.0, 12000.0]))
    }
    disk = [DiskRates(1000.0, 2000.0), DiskRates(3000.0, 4000.0), DiskRates(2000.0, 6000.0)]
    merging = Merging(3000, 80_000, [6.0, 9.0, 7.0], [5.0, 5.0, 5.0], [4.0, 4.0, 4.0])
    add_ipam(figures, IpamResult(disk, loads, 70.0, merging, FullRange(1022, 30.0, 200.0, 9)))
    assert figures.values["merge_1000_ms"] == pytest.approx(7)
    assert figures.values["allocs_per_s_1"] == 900
    assert list(figures.spread["allocs_per_s_1"]) == pytest.approx([400, 1200])
    assert figures.values["allocs_per_s_64"] == 9000
    assert figures.values["disk_commits_per_s"] == 2000
    assert figures.verdict(goal("allocs_per_s_1")) == "reach"
    assert figures.verdict(goal("full_range_s")) == "aim"
    assert figures.verdict(goal("full_range_rss_mb")) == "reach"


def test_ciphers_are_compared_with_the_plain_path_of_the_same_round() -> None:
    figures = Figures()
    add_ciphers(figures, cipher_result())
    assert figures.values["tcp1_secretbox_over_plain"] == pytest.approx(5 / 9, abs=1e-4)
    assert figures.spread["tcp1_secretbox_over_plain"] == pytest.approx((4 / 9, 0.75))
    assert figures.values["tcp1_gcm_over_plain"] == pytest.approx(8 / 9, abs=1e-4)
    assert figures.values["udp64_gcm_over_plain"] == pytest.approx(0.9)


def test_aes_gcm_is_compared_with_each_rival() -> None:
    figures = Figures()
    add_ciphers(figures, cipher_result())
    assert figures.values["gcm_tcp1_over_wireguard_go"] == pytest.approx(2)
    assert figures.values["gcm_rr_over_wireguard_go"] == pytest.approx(1.6)
    assert figures.values["gcm_tcp1_over_nebula"] == pytest.approx(4)
    assert figures.spread["gcm_tcp1_over_nebula"] == pytest.approx((4, 8))
    assert figures.values["gcm_redis_over_wireguard_go"] == pytest.approx(4)
    assert figures.values["cipher_nebula_crr_per_s"] == 125


def test_mesh_figures() -> None:
    figures = Figures()
    node = [
        NodeCost(100, "part", [1.0, 1.4], [0.1, 0.1], 60.0),
        NodeCost(100, "complete", [3.0, 3.0], [0.1, 0.1], 70.0),
    ]
    growth = [Stable(10, "part", 0.1, 5, 6, 7)]
    scale = Scale([600.0, 500.0, 700.0], 300, [40.0, 70.0, 50.0], [1.0, 2.0, 1.5], growth)
    changes = Changes([30.0, 90.0, 20.0], [5.0], 9.0)
    thin = [ThinCost(n, [0.2, 0.3, 1.0], [0.1], 15, 44, 4, changes) for n in (300, 1000, 5000)]
    failover = Failover([2100, 1900, 2000], [1800, 2400, 2200], [1700], [30, 90, 40], 0, 0)
    joins = Joins(50, JoinCost([50, 90, 60], [40], 0.5), JoinCost([300, 200, 310], [250], 0.7))
    add_mesh(figures, MeshResult(node, thin, scale, [300.0, 100.0, 200.0], failover, joins))
    expected = {
        "idle_1000_cpu_percent": 0.5,
        "idle_1000_kb_per_s": 15,
        "change_1000_ms": 30,
        "change_5000_ms": 30,
        "topology_5000_mb": 44,
        "join_300_kb": 50,
        "join_cpu_over_133686b": 0.2,
        "direct_path_ms": 200,
        "relay_failover_ms": 2200,
        "udp_failover_ms": 1700,
        "relay_upgrade_gap_ms": 40,
    }
    assert {key: figures.values[goal(key).key] for key in expected} == pytest.approx(expected)
    assert figures.values[goal("idle_300_cpu_percent").key] == pytest.approx(0.5)
    assert figures.values["control_cpu_percent_100"] == pytest.approx(1.2)
    assert figures.values["control_cpu_percent_100_complete"] == pytest.approx(3.0)
    assert figures.values["control_rss_mb_100"] == pytest.approx(60)
    assert figures.values["handshakes_per_s"] == pytest.approx(600)
    assert figures.spread["handshakes_per_s"] == pytest.approx((500, 700))
    assert figures.values["converge_300_intervals"] == pytest.approx(1.5)
    assert figures.values["gossip_received_bytes_per_s_10_part"] == pytest.approx(6)


def test_the_slowest_command_counts() -> None:
    figures = Figures()
    add_commands(figures, CommandResult([0.01, 0.02], {"ps": [0.02, 0.04], "attach": [0.03, 0.05]}))
    assert figures.values["weft_ps_over_python"] == pytest.approx(2)
    assert figures.values["commands_over_python"] == pytest.approx(0.04 / 0.015, abs=1e-4)


def test_attachments_are_pooled_and_compared_by_rounds() -> None:
    figures = Figures()
    add_attach(figures, attach_result())
    assert figures.values["attach_median_ms"] == pytest.approx(25)
    assert list(figures.spread["attach_median_ms"]) == pytest.approx([20, 40])
    assert figures.values["attach_p99_ms"] == pytest.approx(60)
    assert figures.values["detach_median_ms"] == pytest.approx(6)
    assert figures.values["attach_over_ip"] == pytest.approx(3)
    assert list(figures.spread["attach_over_ip"]) == pytest.approx([2, 4])
    assert "attach_over_bridge_plugin" not in figures.values
    assert figures.verdict(goal("attach_median_ms")) == "aim"


def test_the_cost_of_a_container_is_a_ratio_of_means_for_both_processes_and_for_each() -> None:
    figures = Figures()
    add_attach(figures, attach_result())
    assert figures.values["attach_cpu_2_ms"] == 40
    assert figures.values["attach_cpu_250_over_2"] == 2
    assert figures.spread["attach_cpu_250_over_2"] == (1.25, 3.5)
    assert figures.values["attach_router_cpu_250_over_2"] == 2
    assert figures.values["attach_control_cpu_250_over_2"] == 2
    assert figures.spread["attach_control_cpu_250_over_2"] == (1, 4)
    assert figures.values["attach_lasting_cpu_250_over_2"] == 3
    assert figures.verdict(goal("attach_cpu_250_over_2")) == "missed"


def test_one_failed_add_in_either_burst_misses_the_target() -> None:
    figures = Figures()
    add_attach(figures, attach_result())
    assert figures.values["burst_disk_add_share"] == 1
    assert figures.values["burst_add_share"] == 0.996
    assert figures.verdict(goal("burst_add_share")) == "missed"


def test_startup_figures() -> None:
    figures = Figures()
    rounds = [[0.01, 0.02, 0.03], [0.03, 0.04, 0.05]]
    half = [[value / 2 for value in one] for one in rounds]
    dual = [[value * 1.4 for value in one] for one in rounds]
    stub = [[0.001], [0.002]]
    add_startup(figures, StartupResult(stub, rounds, half, half, rounds, 3.5, 200, dual))
    assert figures.values["add_dual_over_single"] == pytest.approx(1.4)
    assert figures.verdict(goal("add_dual_over_single")) == "missed"
    assert figures.values["stub_ms"] == pytest.approx(1.5)
    assert figures.values["add_median_ms"] == pytest.approx(30)
    assert figures.values["add_p99_ms"] == pytest.approx(40)
    assert figures.values["add_over_bridge"] == pytest.approx(2)
    assert figures.values["hostlocal_over_reference"] == pytest.approx(0.5)
    assert figures.values["add_200_s"] == pytest.approx(3.5)
    assert figures.verdict(goal("add_over_bridge")) == "reach"


def test_verdicts() -> None:
    figures = Figures()
    add_system(figures, system_result())
    assert figures.verdict(goal("sleeve_tcp1_over_vxlan")) == "reach"
    assert figures.verdict(goal("tcp4_over_vxlan")) == "missed"
    assert figures.verdict(goal("udp64_pps_over_vxlan")) == "reach"
    assert figures.verdict(goal("router_rss_mb")) == "reach"
    assert figures.verdict(goal("rr_over_vxlan")) == "missed"
    assert figures.verdict(goal("redis_over_vxlan")) == "no target"
    assert figures.verdict(goal("fdb_100k_pps_over_10")) == "not measured"


def test_idle_reaches_its_aim_only_without_any_wake_up() -> None:
    idle = goal("idle_cpu_percent")
    asleep = Figures({"idle_cpu_percent": 0.0, "idle_wakeups_per_s": 0.0})
    restless = Figures({"idle_cpu_percent": 0.0, "idle_wakeups_per_s": 0.1})
    assert (asleep.verdict(idle), restless.verdict(idle)) == ("aim", "reach")


def scale(group: str, direction: str, repetition: int, median_s: float, **size: int) -> Benchmark:
    info: dict[str, Any] = {
        "make_path": "sockets",
        "way": direction,
        "repetition": repetition,
        **size,
    }
    return Benchmark("", group, info, {"median": median_s})


def test_scale_takes_both_ways_together_and_the_median_of_repetitions() -> None:
    found = []
    for repetition, slower in enumerate((1.0, 1.25, 5.0)):
        for direction, seconds in (("egress", 1.0), ("ingress", 3.0)):
            found.append(scale("scale-macs", direction, repetition, seconds, macs=10))
            found.append(scale("scale-macs", direction, repetition, seconds * slower, macs=100_000))
    figures = Figures()
    add_stages(figures, BenchmarkFile(found))
    assert figures.values == {"fdb_100k_pps_over_10": pytest.approx(0.8)}
    assert list(figures.spread["fdb_100k_pps_over_10"]) == pytest.approx([0.2, 1])


def test_half_a_scale_measurement_is_refused() -> None:
    found = [scale("scale-peers", "egress", 0, 1.0, peers=amount) for amount in (10, 1000)]
    with pytest.raises(ValueError, match="incomplete measurements for 10 peers"):
        add_stages(Figures(), BenchmarkFile(found))


def test_stage_table_keeps_the_stages_and_leaves_the_rest() -> None:
    plain: dict[str, Any] = {"frames": 16, "frame_bytes": 64}
    found = [
        Benchmark("", "encap", plain, {"median": 1.0}),
        Benchmark("", "pipeline", {**plain, "way": "egress"}, {"median": 2.0}),
        Benchmark("", "checksum", {"frames": 1, "frame_bytes": 64}, {"median": 1.0}),
        scale("scale-macs", "egress", 0, 1.0, macs=10),
    ]
    table = stage_table(found)
    assert {stage: list(cells) for stage, cells in table.items()} == {
        "encap": [(64, 16)],
        "pipeline egress": [(64, 16)],
    }


def test_the_worse_direction_counts_for_a_second_worker() -> None:
    seconds = {"egress": ([10, 10], [5, 5]), "ingress": ([9, 12], [6, 6])}
    found = [
        Benchmark("", "scale-workers", {"way": way, "workers": workers}, {"median": each})
        for way, by_workers in seconds.items()
        for workers, rounds in enumerate(by_workers, 1)
        for each in rounds
    ]
    figures = Figures()
    add_stages(figures, BenchmarkFile(found))
    assert figures.values["workers2_over_1_egress"] == 2
    assert figures.values["workers2_over_1"] == 1.75
    assert figures.spread["workers2_over_1"] == (1.5, 2)


def test_the_gap_of_a_host_is_the_worse_handover_of_each_round() -> None:
    figures = Figures()
    by_set = [Restart(30, 11), Restart(250, 12), Restart(40, 13)]
    by_upgrade = [Restart(220, 20), Restart(50, 21), Restart(60, 22)]
    add_host_restart(figures, HostRestartResult(by_set, by_upgrade, [Restart(1500, 2)] * 3))
    assert figures.values == {
        "host_restart_gap_ms": 220,
        "host_set_gap_ms": 40,
        "host_upgrade_gap_ms": 60,
        "host_systemctl_gap_ms": 1500,
        "host_set_s": 12,
        "host_upgrade_s": 21,
        "host_systemctl_s": 2,
    }
    assert figures.spread["host_restart_gap_ms"] == (60, 250)
    assert figures.verdict(goal("host_restart_gap_ms")) == "missed"
    assert set(figures.values) <= {each.key for each in GOALS}
