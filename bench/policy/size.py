"""Benchmarks of network policy at large sizes: a policy of 8,000 rules, and 150,000 pods.

Each benchmark has one real node, whose API server is a thread of this process.
"""

from __future__ import annotations

import random
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import anyio
import anyio.to_thread

from bench.figures import Figures, Rounds, at_most
from bench.policy.cluster import (
    LOCAL,
    POLICY_COUNT,
    attach,
    enforced,
    fill,
    pod,
    policies,
    relabel,
    tables_changed,
)
from bench.system import usage
from tests.cluster.server import POLICIES
from tests.netns.kube import Cluster
from tests.netns.support import http_get
from weftnet.base.errors import WeftError
from weftnet.lab.lab import Lab
from weftnet.linux.packet_filter.nft_events import NftEvents
from weftnet.policy.knowledge.api_cache import LIST_S

RULE_COUNT: Final = 8000
POD_COUNT: Final = 150_000
ROUNDS: Final = 5
CHANGES: Final = 20
#: Time for the node to receive the large policy before a pod starts.
_HEAD_START_S: Final = 0.1
_PAUSE_S: Final = 0.05
_SETTLE_S: Final = 3.0


async def run(rounds: int = ROUNDS, pod_count: int = POD_COUNT) -> Figures:
    """Measure everything.

    Raises:
        WeftError: the benchmark cannot run on this machine, or a node failed.
    """
    figures = Figures()
    found: Rounds = {"enforced": [], "pod_start": []}
    async with _node(rounds + 1) as (cluster, lab):
        attach(cluster, lab, lab.hosts[0], pod(0))
        for number in range(1, rounds + 1):
            await _large_policy(cluster, lab, number, found)
    text = f"from a policy of {RULE_COUNT:,} rules with two ports each until it is enforced"
    figures.median("policy_large_s", found["enforced"], text, at_most(5), "0.00 s")
    text = "start of a pod of another namespace meanwhile"
    figures.median("policy_large_pod_start_s", found["pod_start"], text, at_most(3), "0.00 s")
    async with _node(pod_count) as (cluster, lab):
        change_ms = await _many_pods(cluster, lab, rounds, pod_count)
        figures.details["control_rss_mb"] = usage.rss_mb(lab.hosts[0].pids("control")[0])
    text = f"CPU time for one changed pod among {pod_count:,} pods and {POLICY_COUNT:,} policies"
    figures.median("policy_round_150k_ms", change_ms, text, at_most(5), "0.00 ms")
    return figures


@asynccontextmanager
async def _node(pod_count: int) -> AsyncIterator[tuple[Cluster, Lab]]:
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as scratch:
        async with Lab(1) as lab:
            with Cluster(lab, Path(scratch)) as cluster:
                fill(cluster, pod_count)
                cluster.join(lab.hosts[0])
                cluster.start(lab.hosts[0])
                await cluster.serving(lab.hosts[0], 300)
                yield cluster, lab


async def _large_policy(cluster: Cluster, lab: Lab, number: int, seconds: Rounds) -> None:
    """Apply the large policy to the first pod, and start one of another namespace meanwhile."""
    (host,), objects = lab.hosts, cluster.api.collections[POLICIES]

    async def start() -> None:
        await anyio.sleep(_HEAD_START_S)
        begun = anyio.current_time()
        await anyio.to_thread.run_sync(attach, cluster, lab, host, pod(number))
        seconds["pod_start"].append(anyio.current_time() - begun)

    large = _large()
    with host.call(NftEvents) as events:
        async with anyio.create_task_group() as tasks:
            begun = anyio.current_time()
            objects.put(large)
            tasks.start_soon(start)
            await tables_changed(events)
            seconds["enforced"].append(anyio.current_time() - begun)
    if "not installed" in await http_get(host, "/policy"):
        raise WeftError("the node has refused the large policy")
    objects.remove("space-0/large")
    await enforced(host, 0)
    await anyio.sleep(_SETTLE_S)


def _large() -> dict[str, Any]:
    """Return a policy whose rules share neither their block nor their ports."""
    rules = [
        {
            "from": [{"ipBlock": {"cidr": f"198.18.{at // 128}.{at % 128 * 2}/32"}}],
            "ports": [{"port": 1000 + at}, {"port": 20_000 + at}],
        }
        for at in range(RULE_COUNT)
    ]
    spec = {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules}
    return {"metadata": {"name": "large", "namespace": "space-0"}, "spec": spec}


async def _many_pods(cluster: Cluster, lab: Lab, rounds: int, pod_count: int) -> list[float]:
    """Return control's CPU time for a changed pod, from the watch event to the kernel, in ms."""
    (host,), rng = lab.hosts, random.Random(1)
    first, *others = policies()
    attach(cluster, lab, host, pod(0))  # a node watches only the peers of its own pods
    cluster.api.collections[POLICIES].put(first)
    await anyio.sleep(2 * LIST_S)  # by then a list of all pods that is under way shows
    await enforced(host, 1)
    for number in range(1, LOCAL):
        attach(cluster, lab, host, pod(number))
    for policy in others:
        cluster.api.collections[POLICIES].put(policy)
    await enforced(host, POLICY_COUNT)
    await anyio.sleep(_SETTLE_S)
    if "not installed" in await http_get(host, "/policy"):
        raise WeftError("the node has refused some of the policies")
    (control,) = host.pids("control")
    with host.call(NftEvents) as events:
        change_ms = []
        for _ in range(rounds):
            before = usage.usage([control])
            for _ in range(CHANGES):
                relabel(cluster, rng.randrange(LOCAL, pod_count))
                await tables_changed(events)
                await anyio.sleep(_PAUSE_S)
            change_ms.append((usage.usage([control]) - before).cpu_ns / 1e6 / CHANGES)
    return change_ms
