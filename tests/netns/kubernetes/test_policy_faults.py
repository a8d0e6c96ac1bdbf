"""Tests that no packet passes that network policy denies, even while the cluster has faults.

The nodes are whole nodes, and an oracle decides which packets are denied.
"""

from __future__ import annotations

import os
import random
import threading
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import anyio
import pytest

from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, PODS, POLICIES
from tests.netns.kube import Cluster
from tests.netns.kubernetes.changing import Changing, ConnectionProbe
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
            for host in lab.hosts:
                shown = partial(cluster.api.annotation, host.name, "weft/bridge-addresses")
                await until(shown, "its Node shows the address of its bridge")
            try:
                world.populate()
                await _agrees(world)
                days = {"restore": _restore, "reboot": _reboot, "ghosts": _ghosts}
                for fault in rng.sample([*FAULTS, *days], len(FAULTS) + len(days)):
                    world.log.append(f"--- {fault}")
                    if fault in days:
                        await days[fault](cluster, world, rng)
                    else:
                        async with failing(cluster, fault):
                            await _changes(world, has_gossip="gossip" not in fault)
                    assert fault in ("stop", "hang") or not world.waiting
                    world.retry()
                    assert not world.waiting
                    await _agrees(world)
            finally:
                print(*world.log, sep="\n")


async def _changes(world: Changing, *, has_gossip: bool = True) -> None:
    since = len(world.versions) - 1
    for step in (world.change, world.change, world.protected_pod):
        step()
        await _is_safe(world, since, has_gossip=has_gossip)


async def _restore(cluster: Cluster, world: Changing, rng: random.Random) -> None:
    """Restore etcd: at once, or after an outage in which it passes its former revisions."""
    api, since = cluster.api, len(world.versions) - 1
    restore = api.back_up()
    await _changes(world)
    await _agrees(world)
    if catches_up := rng.random() < 0.5:
        api.refuses, begun = 503, len(api.requests)
    restore()
    if catches_up:
        paths = (POLICIES, CLUSTER_POLICIES, NAMESPACES, PODS)
        await until(lambda: all(api.requests[begun:].count(("GET", at)) > 1 for at in paths), "503")
        await anyio.sleep(1)
        for each in api.collections.values():
            each.revision += 1000
        api.refuses = 0
    world.restored()
    world.protected_pod()
    await _is_safe(world, since, has_gossip=True)


async def _reboot(cluster: Cluster, world: Changing, _rng: random.Random) -> None:
    """Reboot the second host, while the lists of pods and policies take long."""
    host, since = cluster.lab.hosts[1], len(world.versions) - 1
    await cluster.kill(host)
    world.power_off(host)
    await host.run("sh", "-c", "nft flush ruleset; ip link delete weave")
    slow = [cluster.api.collections[each] for each in (POLICIES, PODS)]

    def set_slow(is_slow: bool) -> None:
        for each in slow:
            each.is_slow = is_slow

    set_slow(True)
    cluster.start(host)
    await until(lambda: "pods are served" in host.weft.stderr(), "the node has started")
    await host.wait_established(1)
    threading.Timer(1, set_slow, (False,)).start()
    world.boot()
    await _is_safe(world, since, has_gossip=True)


async def _ghosts(cluster: Cluster, world: Changing, _rng: random.Random) -> None:
    """Bring dead Nodes back, whose addresses and whose bridges' addresses are in use again."""
    for host in cluster.lab.hosts:
        world.protected_pod(host, admits_hosts=True)
    await _agrees(world)
    names = world.add_ghosts()
    for _ in range(3):
        await _is_safe(world, len(world.versions) - 1, has_gossip=True)
    await _agrees(world)
    for name in names:
        cluster.api.delete_node(name)


async def _is_safe(world: Changing, since: int, *, has_gossip: bool) -> None:
    def wrong(*, as_former: bool) -> list[ConnectionProbe]:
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

    wrong: list[tuple[ConnectionProbe, bool]] = []
    try:
        world.log.append(f"agrees after {await until(agrees, 'all verdicts agree'):.1f} s")
    except AssertionError:
        pytest.fail(f"these probes, of which True have passed, differ from the oracle: {wrong}")
