"""Tests of a cluster whose Nodes, API server and pods have only IPv6."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from tests.cni.calls.runtime import Pod
from tests.netns.kube import OPEN, Cluster
from tests.netns.kubernetes.nodes import NodePod, connected, is_greeted
from tests.netns.kubernetes.workloads import Workload
from tests.netns.support import netns
from weftnet.cni.codes import CniCode
from weftnet.kube_pod.addressing.annotations import IPS
from weftnet.lab.lab import Lab

pytestmark = netns()

SETTINGS = {"IPALLOC_RANGE6": "fd00:32::/56", "IP_FAMILIES": "ipv6"}


async def test_nodes_and_pods_without_ipv4(tmp_path: Path) -> None:
    async with Lab(3, containers=0, underlay="ipv6") as lab:
        first, second, stranger = lab.hosts
        stranger.ip("addr add fd99::a/64 dev eth0 nodad")
        with (
            Cluster(lab, tmp_path) as cluster,
            closing(Pod("a")) as one,
            closing(Pod("b")) as other,
        ):
            for host, peer in ((first, second), (second, first)):
                # as with temporary addresses, the route chooses one that the Node lacks
                unlisted = f"fd99::20{host.index}"
                host.ip(
                    f"addr add {unlisted}/64 dev eth0 nodad",
                    f"route add {peer.address} dev eth0 src {unlisted}",
                )
                cluster.join(host)
                cluster.start(host, "--host=", ALLOWED_PEERS="fd99::a", **OPEN, **SETTINGS)
            await cluster.serving(first)
            await cluster.serving(second)
            await connected(first, second)
            assert await is_greeted(stranger, first, "fd99::a")
            assert not await is_greeted(stranger, first)

            url = f"http://[{first.address}]:6782/metrics"
            metrics = await stranger.run("curl", "-gsS", "--noproxy", "*", url)
            assert f'nickname="{first.name}"' in metrics.stdout

            fixed = Workload(cluster, first, one, "default/fixed", {IPS: "fd00:32::a28:5"})
            assert fixed.start() == "fd00:32::a28:5"
            rival = Workload(cluster, second, other, "default/rival", {IPS: "10.40.0.5"})
            assert "is taken" in rival.refusal(CniCode.ADDRESS_IN_USE)
            rival.delete()
            plain = Workload(cluster, second, other, "default/plain", {})
            assert plain.start().startswith("fd00:32::a")
            plain.reaches("fd00:32::a28:5")

            changed = SETTINGS | {"IPALLOC_RANGE6": "fd00:33::/56"}
            await NodePod(cluster, first, "new", {}, **changed).unready("IPALLOC_RANGE6 is fd00:33")
