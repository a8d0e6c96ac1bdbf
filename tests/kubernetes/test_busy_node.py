"""Tests of the pod's CPU request, on Nodes whose CPUs are all requested or all busy."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.kubernetes.checks import is_encrypted, until_placeholders_request
from tests.lab.kubernetes import busy, web
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.lab.kubernetes.traffic import tcp_mbps
from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab import cgroups

pytestmark = [*netns(900), pytest.mark.daily, pytest.mark.alone]


@pytest.fixture(scope="module")
async def weighted(anyio_backend: object) -> AsyncIterator[Cluster]:
    async with Cluster(2, pod_cgroups=True) as cluster:
        yield cluster


def has_least_weight(node: KubeNode) -> bool:
    """Return whether the cgroup of the router's pod has the weight of a pod without a request."""
    (router,) = node.host.pids("router")
    lines = [each.split(":", 2) for each in Path(f"/proc/{router}/cgroup").read_text().splitlines()]
    groups = {name: path for _, names, path in lines for name in names.split(",")}
    if cgroups.is_v2():
        return Path(f"{cgroups.ROOT}{groups['']}/../cpu.weight").read_text() == "1\n"
    return Path(f"{cgroups.ROOT}/cpu{groups['cpu']}/../cpu.shares").read_text() == "2\n"


async def test_an_update_of_a_full_node_evicts_nobody(weighted: Cluster) -> None:
    """The new pod needs the placeholder's room."""
    await weighted.install()
    await weighted.rolled_out()
    await until_placeholders_request(weighted, {"cpu": "100m"})
    full = weighted.nodes[1]
    cpus = int((await weighted.get("node", full.name))["status"]["allocatable"]["cpu"])
    await busy.start_pod(weighted, "user", full, f"{cpus * 1000 - 200}m")

    await weighted.kubectl("rollout", "restart", *DAEMON_SET)
    await weighted.rolled_out()
    await until_placeholders_request(weighted, {"cpu": "100m"})
    assert "deletionTimestamp" not in (await weighted.get("pod/user"))["metadata"]
    await weighted.kubectl("delete", "pod/user")


async def test_a_saturated_node_forwards_and_starts_pods(weighted: Cluster) -> None:
    """Without a CPU request, the streams run into their timeout. The rates are only printed."""
    other, node = weighted.nodes
    await weighted.install()
    servers = await web.start(weighted)
    await weighted.rolled_out()
    await until(lambda: is_encrypted(weighted), "the nodes are connected", poll_s=1)
    async with busy.saturated(weighted, node):
        print(await tcp_mbps(servers, other, node, megabytes=200), "Mbit/s")
        print(await tcp_mbps(servers, node, other, megabytes=200), "Mbit/s")
        await busy.start_pod(weighted, "late", node, "100m")
    assert not has_least_weight(node)
