"""Tests of the attach benchmark, run with real nodes and a few containers."""

from __future__ import annotations

from pathlib import Path

import pytest

from bench.containers import bursts, cost
from bench.containers.cost import Lives, Schedule
from bench.containers.plugins import PodNamespaces
from bench.containers.runtime import start_node
from tests.netns.support import netns
from weftnet.lab.lab import Lab

pytestmark = [*netns(180), pytest.mark.daily]


async def test_both_processes_are_measured_on_both_hosts() -> None:
    schedule = Schedule(5, 0.3, 1.0, 1.0, brief=Lives(2, 2, 0.3), lasting=Lives(1, 1, 1.0))
    costs = await cost.measure(schedule)
    for host in (costs.few, costs.many):
        assert [len(host.brief_ms[role]) for role in cost.ROLES] == [2, 2]
        assert [len(host.lasting_ms[role]) for role in cost.ROLES] == [1, 1]
        assert tuple(host.idle_ms_per_s) == cost.ROLES


async def test_both_bursts_are_measured(tmp_path: Path) -> None:
    assert (await bursts.with_little_cpu(5)).share == 1
    on_slow_disk = await bursts.with_slow_disk(tmp_path, 5)
    assert on_slow_disk.share == 1
    assert on_slow_disk.seconds >= bursts.FLUSH_MS / 1000


async def test_refused_adds_lower_the_share() -> None:
    async with Lab(1, containers=0) as lab, start_node(lab.hosts[0]) as runtime:
        with PodNamespaces(4) as pods:
            await runtime.call("ADD", "has-eth0-already", pods.path(0))
            burst = await runtime.add_at_once(pods)
    assert burst.share == 0.75
    assert "eth0" in burst.errors[0]
