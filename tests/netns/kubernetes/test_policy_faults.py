"""Network policy is never late: whole nodes against an oracle, while API server and gossip fail."""

from __future__ import annotations

import os
import random
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest

from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, PODS, POLICIES
from tests.netns.kube import Cluster
from tests.netns.kubernetes.changing import Changing, Probe
from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = netns()

FAULTS = ("stop", "hang", "dead watches", "throttle", "compact", "delay gossip", "lose gossip")
#: More seeds: WEFT_FAULT_SEEDS=40 pytest -n 4 tests/netns/kubernetes/test_policy_faults.py
SEEDS = range(int(os.environ.get("WEFT_FAULT_SEEDS", "4")))
_GOSSIP = """
add table ip cut
add chain ip cut in {{ type filter hook input priority -300; }}
add rule ip cut in tcp dport 6783 {0}
add rule ip cut in tcp sport 6783 {0}
"""


@asynccontextmanager
async def failing(cluster: Cluster, fault: str) -> AsyncIterator[None]:
    api, host = cluster.api, cluster.lab.hosts[1]
    watched = [api.collections[each] for each in (POLICIES, CLUSTER_POLICIES, NAMESPACES, PODS)]
    if is_gossip := "gossip" in fault:
        verdict = "drop" if fault == "delay gossip" else "reject with tcp reset"
        await host.run("nft", _GOSSIP.format(verdict))
    api.refuses, api.is_silent = 503 * (fault == "stop"), fault == "hang"
    for each in watched:
        each.lags = fault in ("hang", "dead watches", "compact")
        each.refuses = 429 * (fault == "throttle")
    if fault in ("stop", "throttle"):
        api.abort_watches()
    try:
        yield
    finally:
        api.refuses, api.is_silent = 0, False
        for each in watched:
            if fault == "compact":
                each.compact()
            each.lags, each.refuses = False, 0
    if is_gossip:
        await host.run("nft", "delete table ip cut")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "seed", [pytest.param(each, marks=[pytest.mark.daily] * (each > 0)) for each in SEEDS]
)
async def test_no_packet_passes_that_the_oracle_denies(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    async with Lab(2, containers=0) as lab:
        with Cluster(lab, tmp_path) as cluster, ExitStack() as held:
            world = Changing(cluster, rng, held)
            await cluster.start_all()
            try:
                world.populate()
                await _agrees(world)
                for fault in rng.sample(FAULTS, len(FAULTS)):
                    world.log.append(f"--- {fault}")
                    since = len(world.versions) - 1
                    async with failing(cluster, fault):
                        for step in (world.change, world.change, world.protected_pod):
                            step()
                            await _is_safe(world, since, has_gossip="gossip" not in fault)
                    assert fault in ("stop", "hang") or not world.waiting
                    world.retry()
                    assert not world.waiting
                    await _agrees(world)
            finally:
                print(*world.log, sep="\n")


async def _is_safe(world: Changing, since: int, *, has_gossip: bool) -> None:
    def wrong(*, as_former: bool) -> list[Probe]:
        passed = (probe for probe, has_passed in world.probe().items() if has_passed)
        return [each for each in passed if not world.may_pass(each, since, as_former=as_former)]

    assert not wrong(as_former=True)
    if has_gossip and any(each.former for each in world.running):
        await until(lambda: not wrong(as_former=False), "the withdrawals have arrived")


async def _agrees(world: Changing) -> None:
    def agrees() -> bool:
        now, probes = len(world.versions) - 1, world.probe().items()
        wrong[:] = [each for each in probes if each[1] != world.may_pass(each[0], now)]
        return not wrong

    wrong: list[tuple[Probe, bool]] = []
    try:
        world.log.append(f"agrees after {await until(agrees, 'all verdicts agree'):.1f} s")
    except AssertionError:
        pytest.fail(f"these probes, of which True have passed, differ from the oracle: {wrong}")
