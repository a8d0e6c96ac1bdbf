"""Tests of the attach benchmark, run with real nodes and a few containers."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest
from anyio import to_thread

from bench.containers import bursts, cost, latency
from bench.containers.cost import Lives, Schedule
from bench.containers.plugins import PodNamespaces
from bench.containers.runtime import start_node
from bench.figures import Figures
from tests.bench.pages import assert_fills_page
from tests.netns.support import netns
from weftnet.lab.lab import Lab

pytestmark = [*netns(300), pytest.mark.daily]


async def test_times_costs_and_bursts_are_measured(tmp_path: Path) -> None:
    figures = Figures()
    await to_thread.run_sync(latency.measure, figures, tmp_path, 1, 2)
    schedule = Schedule(5, 0.3, 1.0, 1.0, brief=Lives(2, 2, 0.3), long_lived=Lives(1, 1, 1.0))
    await cost.measure(figures.under("attach-cpu"), schedule)
    for role, count in product(cost.ROLES, (cost.FEW, cost.MANY)):
        assert len(figures[f"attach_{role}_cpu_{count}_ms"].rounds) == 2
        assert len(figures[f"attach_lasting_{role}_cpu_{count}_ms"].rounds) == 1
    await bursts.measure(figures.under("bursts"), tmp_path, many=5, few=5)
    assert figures["burst_add_share"].value == 1
    assert figures["burst_disk_s"].value >= bursts.FLUSH_MS / 1000
    assert_fills_page("attach", figures)


async def test_refused_adds_lower_the_share() -> None:
    async with Lab(1, containers=0) as lab, start_node(lab.hosts[0]) as runtime:
        with PodNamespaces(4) as pods:
            await runtime.call("ADD", "has-eth0-already", pods.path(0))
            burst = await runtime.add_at_once(pods)
    assert burst.share == 0.75
    assert "eth0" in burst.errors[0]
