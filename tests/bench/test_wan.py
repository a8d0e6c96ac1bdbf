"""Tests of the shortest run of the WAN benchmark.

Measurements with kernel VXLAN confirm that each emulated line takes effect.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.system.load import build_tool
from bench.wan import run
from bench.wan.lines import VARIANTS, WanSettings
from tests.bench.pages import assert_fills_page
from weftnet.router.connections.forwarder import FRAG_TEST_S


def test_the_worse_line_counts_for_bursts() -> None:
    keys = ("wan_reassembly_arrived", "wan_lossy_arrived", "wan_mtu_kept", "idle_pair_bytes_per_s")
    found = {key: {variant: [1.0] for variant in VARIANTS} for key in (*keys, "route_change_ms")}
    others = {"vxlan": [0.5] * 3, "wireguard_go": [0.4] * 3}
    found["wan_uplink_arrived"] = {"weft": [1.0, 0.9, 0.7], **others}
    found["wan_stream_arrived"] = {"weft": [0.8, 1.0, 0.6], **others}
    figures = run.evaluate(found, VARIANTS)
    assert figures["wan_bursts_arrived"].value == 0.8
    assert figures["wan_bursts_arrived"].rounds == [0.8, 0.9, 0.6]
    assert figures["wan_uplink_arrived_vxlan"].value == 0.5
    assert figures.tables["wan-lines"].rows[0][2:] == ["90.0 %", "50.0 %", "40.0 %"]


def test_the_idle_line_is_watched_for_a_whole_period_of_the_fragmentation_test() -> None:
    assert WanSettings(Path()).idle_s >= FRAG_TEST_S


@pytest.mark.netns
@pytest.mark.timeout(400)
@pytest.mark.anyio
@pytest.mark.daily
async def test_every_line_is_measured(tmp_path: Path) -> None:
    short = WanSettings(
        build_tool("delay_line", tmp_path),
        rounds=1,
        bursts_s=1,
        route_s=2,
        settle_s=0.1,
        lossy_s=3,
        policed_s=1,
        idle_s=12,
    )
    figures = await run.measure(short, ("weft", "vxlan"))
    assert_fills_page("wan", figures)
    found = figures.summary()
    for key in (
        "wan_uplink_arrived",
        "wan_reassembly_arrived",
        "wan_stream_arrived",
        "wan_mtu_kept",
    ):
        assert found[f"{key}_vxlan"] == 1
        assert found[key] > 0
    assert 0.15 < found["wan_lossy_arrived_vxlan"] < 0.65
    assert found["route_change_ms"] > 0
    assert found["route_change_ms_vxlan"] < 1500
    assert found["idle_pair_bytes_per_s"] > 0
