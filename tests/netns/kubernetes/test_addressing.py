"""Tests of fixed addresses and subnets by annotations, on nodes with and without network policy."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest

from tests.cluster.server import NAMESPACES, PODS
from tests.cni.calls.runtime import Pod
from tests.netns.kube import Cluster
from tests.netns.kubernetes.workloads import Workload
from tests.netns.support import netns
from tests.waiting import until
from weftnet.cni.codes import Code
from weftnet.kube.addressing.annotations import IPS, SUBNET
from weftnet.kube.addressing.cache import FILE
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()


class Workloads:
    """The maker of pods."""

    cluster: Cluster

    def __init__(self) -> None:
        self.sandboxes: list[Pod] = []

    def __call__(self, host: Host, key: str, ips: str = "", subnet: str = "") -> Workload:
        self.sandboxes.append(Pod(f"pod{len(self.sandboxes)}"))
        return Workload(self.cluster, host, self.sandboxes[-1], key, {IPS: ips, SUBNET: subnet})

    async def serve(self, cluster: Cluster, *options: str) -> None:
        self.cluster = cluster
        cluster.api.collections[NAMESPACES].put({"metadata": {"name": "default"}})
        for host in cluster.lab.hosts:
            cluster.join(host)
            cluster.start(host, *options)
        for host in cluster.lab.hosts:
            await cluster.serving(host)
            await host.wait_established(len(cluster.lab.hosts) - 1)


@pytest.fixture
def pod() -> Iterator[Workloads]:
    made = Workloads()
    yield made
    for sandbox in made.sandboxes:
        sandbox.close()


async def saved(host: Host, text: str) -> None:
    path = host.run_path / FILE
    await until(lambda: path.exists() and text.encode() in path.read_bytes(), f"{text} is saved")


@pytest.mark.smoke
async def test_a_fixed_address_moves_and_has_one_holder(tmp_path: Path, pod: Workloads) -> None:
    ips = "10.32.7.1-10.32.7.2"
    async with Lab(3) as lab:
        first, second, third = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            await pod.serve(cluster)
            client = pod(first, "default/client")
            client.start()
            db = pod(second, "default/db-1", ips)
            assert db.start() == "10.32.7.2"
            client.reaches("10.32.7.2")
            rival = pod(first, "default/rival", "10.32.7.2")
            assert "10.32.7.2" in rival.refusal(Code.ADDRESS_IN_USE)
            assert "ordinal 2" in pod(first, "default/db-2", ips).refusal(Code.INVALID_CONFIG)
            (bridge,) = (each.partition("/")[0] for each in await third.expose())
            thief = pod(first, "default/db-0", bridge)
            assert bridge in thief.refusal(Code.ADDRESS_IN_USE)

            # in the gap of a move, the address goes neither to a rival nor to a dynamic pod
            for host in (first, second):
                await saved(host, "default/db-1")
            moved = pod(third, "default/db-1", ips)  # deleted by force, but it still runs
            moved.refusal(Code.ADDRESS_IN_USE)
            db.delete()
            assert "belongs to the pod default/db-1" in rival.refusal(Code.ADDRESS_IN_USE)
            assert pod(second, "default/a", subnet="10.32.7.0/30").start() == "10.32.7.1"
            assert pod(second, "default/b", subnet="10.32.7.0/30").call("ADD", timeout=1).status
            assert pod(third, "default/db-1", ips).start() == "10.32.7.2"
            client.reaches("10.32.7.2")

            # the node dies, and the pod is deleted by force
            cluster.api.add_node(
                third.name, third.address, conditions=[{"type": "Ready", "status": "True"}]
            )
            await cluster.kill(third)
            await third.run("ip", "link", "set", "weave", "down")

            async def is_gone() -> bool:
                statuses = [await host.weft_status("peers") for host in (first, second)]
                return all(f"({third.name})" not in each for each in statuses)

            await until(is_gone, "the node is unreachable")
            db = pod(second, "default/db-1", ips)
            assert "still Ready" in db.refusal(Code.ADDRESS_IN_USE)
            cluster.api.add_node(third.name, third.address)
            assert "unreachable" in thief.refusal(Code.ADDRESS_IN_USE)
            assert db.start() == "10.32.7.2"
            client.reaches("10.32.7.2")
            rival.refusal(Code.ADDRESS_IN_USE)

            db.delete()
            cluster.api.delete_node(third.name)
            assert pod(second, "default/db-1", ips).start() == "10.32.7.2"
            client.reaches("10.32.7.2")


async def test_a_namespace_has_its_subnet_without_policy_watch_or_api(
    tmp_path: Path, pod: Workloads
) -> None:
    subnet = IPv4Network("10.32.0.0/24")  # where dynamic addresses would come from
    async with Lab(1) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            await pod.serve(cluster, "--expect-npc")
            pods, namespaces = (cluster.api.collections[path] for path in (PODS, NAMESPACES))
            old = pod(host, "default/fixed", "10.33.0.1")
            await saved(host, old.uid)

            pods.lags = namespaces.lags = True
            namespaces.put({"metadata": {"name": "shop", "annotations": {SUBNET: str(subnet)}}})
            inside = pod(host, "shop/a")
            assert IPv4Address(inside.start()) in subnet
            assert "allows 10.32.0.0/24" in pod(host, "shop/b", "10.33.0.9").refusal(
                Code.INVALID_CONFIG
            )
            fixed = pod(host, "default/fixed", "10.33.0.2")
            assert fixed.start() == "10.33.0.2"
            assert pod(host, "default/next", "10.33.0.2, 10.33.0.3").start() == "10.33.0.3"
            inside.reaches("10.33.0.2")
            pods.lags = namespaces.lags = False
            await saved(host, str(subnet))
            await saved(host, fixed.uid)
            assert "shop" in pod(host, "default/c", "10.32.0.99").refusal(Code.INVALID_CONFIG)

            cluster.api.refuses = 503
            await host.stop_weft()
            cluster.start(host, "--expect-npc")
            await until(lambda: not fixed.call("STATUS", statusGrace=0).status, "it serves")
            fixed.call("DEL").nothing()
            assert fixed.start() == "10.33.0.2"
            assert IPv4Address(pod(host, "shop/d").start()) in subnet
            assert IPv4Address(pod(host, "default/plain").start()) not in subnet
            assert pod(host, "unknown/e").call("ADD").code == Code.TRY_AGAIN
            passed = {"io.kubernetes.cri.pod-annotations": {IPS: "10.33.0.5"}}
            unseen = pod(host, "default/f", "10.33.0.5")
            assert unseen.call("ADD", runtimeConfig=passed).code == Code.TRY_AGAIN
