"""Tests of how ratios, spreads and met targets are computed from made-up measurements."""

from __future__ import annotations

from typing import Any

import pytest

from bench import stages
from bench.containers import cost, latency, service, startup
from bench.figures import Figures, Target, at_least, at_most
from bench.node import commands, host_restart
from bench.stages import Benchmark
from tests.bench.pages import assert_fills_page
from tests.systemd.service import Requests


def values(figures: Figures) -> dict[str, float]:
    return {key: figure.value for key, figure in figures.by_key.items()}


def test_ratios_and_differences_are_those_of_medians_with_the_spread_of_rounds() -> None:
    figures = Figures(facts={"runs": 3})
    figures.ratio("ratio", [8, 9, 7], [20, 10, 30])
    figures.difference("added", [130, 240, 135], [30, 40, 35], "added", at_most(200), "0 µs")
    figures.put("single", 1 / 3)
    assert figures.summary() == {
        "ratio": 0.4,
        "ratio_min": 0.2333,
        "ratio_max": 0.9,
        "added": 100,
        "added_min": 100,
        "added_max": 200,
        "single": 0.3333,
        "runs": 3,
    }


def test_a_figure_is_stated_only_once() -> None:
    figures = Figures()
    figures.under("latency").medians("rtt_{}_us", {"weft": [1, 2, 9]})
    assert (figures["rtt_weft_us"].value, figures["rtt_weft_us"].region) == (2, "latency")
    with pytest.raises(ValueError, match="rtt_weft_us is stated twice"):
        figures.put("rtt_weft_us", 3)
    assert Figures().by_key == {}


def test_the_form_gives_digits_and_unit() -> None:
    figures = Figures()
    figures.median("gap", [1200, 1357.26, 1400], "gap", form="0.0 ms")
    gap = figures["gap"]
    assert (gap.format(gap.value), gap.spread()) == ("1,357.3 ms", "1,200.0 to 1,400.0")


@pytest.mark.parametrize(
    ("target", "verdicts"),
    [
        (at_least(1, aim=2), ["missed", "reach", "aim"]),
        (at_most(1, aim=0), ["aim", "reach", "missed"]),
        (at_most(1), ["reach", "reach", "missed"]),
        (at_most(None, aim=0), ["aim", "reach", "reach"]),
        (None, ["no target"] * 3),
    ],
)
def test_verdicts(target: Target | None, verdicts: list[str]) -> None:
    figures = Figures()
    for value in range(3):
        figures.put(str(value), value, "text", target)
    assert [figure.verdict() for figure in figures.by_key.values()] == verdicts


def test_the_slowest_command_counts() -> None:
    seconds = {"python": [0.01, 0.02], "ps": [0.02, 0.04], "attach": [0.03, 0.05]}
    found = values(commands.evaluate(seconds))
    assert found["weft_ps_over_python"] == pytest.approx(2)
    assert found["commands_over_python"] == pytest.approx(0.04 / 0.015, abs=1e-4)


def test_attachments_are_pooled_and_compared_by_rounds() -> None:
    figures, ours = Figures(), [[10.0, 20.0, 30.0], [20.0, 40.0, 60.0]]
    latency.state(figures, {"weft": ours, "ip": [[10.0], [10.0]], "detach": [[5.0], [7.0]]})
    assert values(figures) == {
        "attach_median_ms": 25,
        "attach_p99_ms": 60,
        "detach_median_ms": 6,
        "attach_ip_ms": 10,
        "attach_over_ip": 3,
    }
    assert figures["attach_median_ms"].rounds == [20, 40]
    assert figures["attach_over_ip"].rounds == [2, 4]
    assert figures["attach_median_ms"].verdict() == "aim"


def test_the_cost_of_a_container_is_a_ratio_of_means_for_both_processes_and_for_each() -> None:
    figures = Figures()
    brief = (
        {"router": [10] * 3, "control": [30] * 3},
        {"router": [20] * 3, "control": [30, 30, 120]},
    )
    long_lived = {"router": [80], "control": [20]}, {"router": [270], "control": [30]}
    cost.state(figures, brief, long_lived)
    found = figures.summary()
    assert found["attach_cpu_2_ms"] == 40
    assert found["attach_cpu_250_over_2"] == 2
    assert figures["attach_cpu_250_over_2"].spread() == "1.25 to 3.50"
    assert found["attach_router_cpu_250_over_2"] == 2
    assert found["attach_control_cpu_250_over_2"] == 2
    assert figures["attach_control_cpu_250_over_2"].spread() == "1.00 to 4.00"
    assert found["attach_lasting_cpu_250_over_2"] == 3
    assert figures["attach_cpu_250_over_2"].verdict() == "missed"


def test_startup_figures() -> None:
    factors = {"stub": 0.05, "weave": 1, "dual": 1.4, "bridge": 0.5, "ours": 0.5, "theirs": 1}
    figures = startup.evaluate(
        [
            {name: [seconds * factor for seconds in calls] for name, factor in factors.items()}
            for calls in ([0.01, 0.02, 0.03], [0.03, 0.04, 0.05])
        ]
    )
    found = values(figures)
    assert found["add_dual_over_single"] == pytest.approx(1.4)
    assert figures["add_dual_over_single"].verdict() == "missed"
    assert found["stub_ms"] == pytest.approx(1.5)
    assert found["add_median_ms"] == pytest.approx(30)
    assert found["add_p99_ms"] == pytest.approx(40)
    assert found["add_over_bridge"] == pytest.approx(2)
    assert found["hostlocal_over_reference"] == pytest.approx(0.5)


def scale(group: str, direction: str, repetition: int, median_s: float, **size: int) -> Benchmark:
    info = {"make_path": "sockets", "way": direction, "repetition": repetition, **size}
    return Benchmark("", group, info, {"median": median_s})


def test_scale_takes_both_ways_together_and_the_median_of_repetitions() -> None:
    found = []
    for repetition, slower in enumerate((1.0, 1.25, 5.0)):
        for direction, seconds in (("egress", 1.0), ("ingress", 3.0)):
            found.append(scale("scale-macs", direction, repetition, seconds, macs=10))
            found.append(scale("scale-macs", direction, repetition, seconds * slower, macs=100_000))
    figures = stages.evaluate(found)
    assert values(figures) == {"fdb_100k_pps_over_10": pytest.approx(0.8)}
    assert figures["fdb_100k_pps_over_10"].spread() == "0.20 to 1.00"


def test_half_a_scale_measurement_is_refused() -> None:
    found = [scale("scale-peers", "egress", 0, 1.0, peers=amount) for amount in (10, 1000)]
    with pytest.raises(ValueError, match="incomplete measurements for 10 peers"):
        stages.evaluate(found)


def test_the_table_of_stages_keeps_the_stages_and_leaves_the_rest() -> None:
    plain: dict[str, Any] = {"frames": 64, "frame_bytes": 125}
    figures = stages.evaluate(
        [
            Benchmark("", "encap", plain, {"median": 64e-9}),
            Benchmark("", "pipeline", {**plain, "way": "egress"}, {"median": 128e-9}),
            Benchmark("", "checksum", {"frames": 1, "frame_bytes": 64}, {"median": 1.0}),
        ]
    )
    assert figures.notes[0].rows == [["encap", "1 (-)"], ["pipeline egress", "2 (-)"]]
    (curves,) = figures.curves.values()
    assert curves == {"egress, batches of 64": [(125, pytest.approx(500))]}


def test_the_worse_direction_counts_for_a_second_worker() -> None:
    seconds = {"egress": ([10, 10], [5, 5]), "ingress": ([9, 12], [6, 6])}
    found = [
        Benchmark("", "scale-workers", {"way": way, "workers": workers}, {"median": each})
        for way, by_workers in seconds.items()
        for workers, rounds in enumerate(by_workers, 1)
        for each in rounds
    ]
    figures = stages.evaluate(found)
    assert figures["workers2_over_1_egress"].value == 2
    assert figures["workers2_over_1"].value == 1.75
    assert figures["workers2_over_1"].rounds == [1.5, 2]


def test_a_service_counts_all_failures_and_takes_the_worse_withdrawal_of_each_round() -> None:
    requests = {name: [Requests([0.01, 0.02]), Requests([0.01])] for name in service.OPERATIONS}
    requests["reboot"][0] = Requests([0.01, 1.5], ["slow"])
    requests["move"][1] = Requests([0.5, 0.5], ["502", "502"])
    requests["dead"] = [Requests([5] * 4, ["timeout"] * 4)] * 2
    withdrawn_ms = {"unhealthy": [30, 700], "stop": [500, 40], "dead": [1000, 2000]}
    figures = service.evaluate(requests, withdrawn_ms)
    failed = figures["service_failed_requests"]
    assert (failed.value, failed.rounds, failed.verdict()) == (3, [1, 2], "missed")
    assert figures["service_requests"].value == 13
    assert figures["service_slowest_ms"].value == 1500
    assert figures["name_withdrawn_ms"].rounds == [500, 700]
    assert figures["name_withdrawn_ms"].verdict() == "missed"
    assert figures["dead_host_name_ms"].value == 1500
    assert figures["dead_host_failed_requests"].value == 4
    assert_fills_page("service", figures)


def test_the_gap_of_a_host_is_the_worse_handover_of_each_round() -> None:
    gaps_ms = {"set": [30, 250, 40], "upgrade": [220, 50, 60], "systemctl": [1500] * 3}
    durations_s = {"set": [11, 12, 13], "upgrade": [20, 21, 22], "systemctl": [2] * 3}
    denied = {"set": [0, 2, 0], "upgrade": [0, 0, 1], "systemctl": [90] * 3}
    figures = host_restart.evaluate(gaps_ms, durations_s, denied)
    assert values(figures) == {
        "host_restart_gap_ms": 220,
        "host_restart_denied_queries": 3,
        "host_set_gap_ms": 40,
        "host_upgrade_gap_ms": 60,
        "host_systemctl_gap_ms": 1500,
        "host_set_s": 12,
        "host_upgrade_s": 21,
        "host_systemctl_s": 2,
    }
    assert figures["host_restart_gap_ms"].rounds == [220, 250, 60]
    assert figures["host_restart_gap_ms"].verdict() == "missed"
    assert_fills_page("host-restart", figures)
