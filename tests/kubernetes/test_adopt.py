"""Tests that migrate a cluster from Weave Net to Weftnet, back, and forward again.

They use the commands of docs/migrate/. They run before the tests that share a cluster, so that only
one cluster runs at a time.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.control.processes import ROOT
from tests.docs.pages import Page
from tests.kubernetes import weave_net
from tests.kubernetes.checks import all_answer
from tests.lab.kubernetes import programs, settings, web
from tests.lab.kubernetes.cluster import Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.netns.support import has_interface
from tests.waiting import until
from weftnet.cni.install import CONFLIST, MARKER

pytestmark = [pytest.mark.netns, pytest.mark.anyio, pytest.mark.timeout(1800)]

BEFORE = Page("migrate/kubernetes.md", "Before you begin")
ALL_NODES = Page("migrate/kubernetes.md", "Replace all nodes")
ONE_AT_A_TIME = Page("migrate/kubernetes.md", "Or replace one node at a time")
ROLLBACK = Page("migrate/kubernetes.md", "Roll back to Weave Net")
WITHOUT_PACKAGE = Page("migrate/kubernetes.md", "Roll back a node without the package")
ROLLOUT_S = 300
ON_NODE = "# on the node"
POLICY = {
    "apiVersion": "networking.k8s.io/v1",
    "kind": "NetworkPolicy",
    "metadata": {"name": "closed", "namespace": "default"},
    "spec": {"podSelector": {}},
}


class GuideReader:
    """Somebody who follows the document on a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        cluster.nodes[0].write("/run/weave-net-2.8.yaml", weave_net.manifest(cluster))

    async def follow(self, part: Page, node: KubeNode, *, first: int = 0, last: int = 99) -> None:
        """Run the commands of a section, for one node."""
        lines = [line for block in part.blocks() for line in block]
        assert lines, part
        for line in lines[first:last]:
            await self._execute(line, node)

    async def _execute(self, line: str, node: KubeNode) -> None:
        where = node if line.endswith(ON_NODE) else self.cluster.nodes[0]
        command = line.replace("NODE", node.name).replace(" weave-net-2.8", " /run/weave-net-2.8")
        command = command.replace("IMAGE", weave_net.IMAGE)
        environment = programs.environment()
        environment["PATH"] += f":{ROOT}/.venv/bin"
        environment["KUBECONFIG"] = settings.KUBECONFIG
        shell = ("sh", "-ec", f"cd {ROOT}; {command}")
        await where.host.run(*shell, env=environment, timeout_s=ROLLOUT_S)


@pytest.fixture(scope="module")
async def reader(anyio_backend: object) -> AsyncIterator[GuideReader]:
    """Start a cluster that has Weave Net as its pod network."""
    async with Cluster(2) as cluster:
        weave_net.prepare(cluster)
        objects = weave_net.MANIFEST.split("\n---\n")
        account = [each for each in objects if "\nkind: DaemonSet\n" not in each]
        await cluster.apply("\n---\n".join(account))
        await cluster.apply(weave_net.manifest(cluster))
        await cluster.until_ready()
        await cluster.rolled_out()
        await weave_net.register(cluster)
        yield GuideReader(cluster)


async def pods(cluster: Cluster) -> dict[str, str]:
    """Addresses of the web servers by the UID of the pod."""
    found: list[dict[str, Any]] = (await cluster.get("pods", "--selector=app=web"))["items"]
    return {pod["metadata"]["uid"]: pod["status"]["podIP"] for pod in found}


async def weave_net_may(cluster: Cluster, verb: str, what: str) -> bool:
    """Whether Weave Net's pods may do something."""
    account = "system:serviceaccount:kube-system:weave-net"
    command = ("auth", "can-i", verb, what, f"--as={account}", "--namespace=kube-system")
    return (await cluster.ask(*command)).stdout.strip() == "yes"


async def is_ours(node: KubeNode) -> bool:
    """Whether a node's network list is ours."""
    done = await node.host.run("cat", f"/etc/cni/net.d/{CONFLIST}", check=False)
    return done.returncode == 0 and MARKER in json.loads(done.stdout)["plugins"][0]


async def until_ours(node: KubeNode) -> None:
    """Wait for our network list; a pod may count as updated before it has taken over."""
    await until(lambda: is_ours(node), f"{node.name} is ours", timeout_s=ROLLOUT_S)


async def is_weaves(node: KubeNode) -> bool:
    """Whether it is there, and Weave Net's."""
    done = await node.host.run("cat", f"/etc/cni/net.d/{CONFLIST}", check=False)
    return done.returncode == 0 and not await is_ours(node)


async def has_policy_tables(node: KubeNode) -> bool:
    return "weave_npc" in (await node.host.run("nft", "list", "tables")).stdout


async def test_there_and_back_and_there_again(reader: GuideReader) -> None:
    cluster = reader.cluster
    first, second = cluster.nodes
    servers = await web.start(cluster)
    await all_answer(cluster, servers)
    before = await pods(cluster)

    await reader.follow(BEFORE, first)
    await reader.follow(ONE_AT_A_TIME, first, last=3)
    await until_ours(first)
    assert await is_weaves(second)
    assert has_interface(second.host, "vethwe-bridge")
    assert await weave_net_may(cluster, "watch", "networkpolicies.networking.k8s.io")
    assert await weave_net_may(cluster, "update", "configmaps/weave-net")
    await all_answer(cluster, servers)
    await reader.follow(ONE_AT_A_TIME, second, first=3)
    await cluster.rolled_out()
    await until_ours(second)
    assert not await weave_net_may(cluster, "update", "configmaps/weave-net")
    await all_answer(cluster, servers)
    assert await pods(cluster) == before, "they are the same, with the same addresses"

    await cluster.apply(json.dumps(POLICY))
    await reader.follow(ROLLBACK, first, last=1)
    for node in cluster.nodes:
        assert await is_ours(node)
        await until(lambda node=node: has_policy_tables(node), "the policy is enforced")
    await reader.follow(ROLLBACK, first, first=1, last=-1)
    await reader.follow(ROLLBACK, second, first=1, last=3)
    await reader.follow(WITHOUT_PACKAGE, second)
    await reader.follow(ROLLBACK, second, first=4, last=-1)
    for node in cluster.nodes:
        assert await is_weaves(node)
        assert not await has_policy_tables(node)
    await cluster.kubectl("delete", "networkpolicy", "closed")
    await reader.follow(ROLLBACK, first, first=-1)
    await cluster.rolled_out()
    await cluster.until_ready()
    servers = await web.start(cluster)
    await all_answer(cluster, servers)
    before = await pods(cluster)

    # as if something else than kubectl had installed it
    await cluster.kubectl(
        *("annotate", "daemonset/weave-net", "--namespace=kube-system"),
        "kubectl.kubernetes.io/last-applied-configuration-",
    )
    await reader.follow(ALL_NODES, first, first=2)
    await reader.follow(ALL_NODES, first, last=2)
    for node in cluster.nodes:
        await until_ours(node)
    await all_answer(cluster, servers)
    assert await pods(cluster) == before
    for node in cluster.nodes:
        assert "Weave Net" not in await node.host.weft_command("status")
