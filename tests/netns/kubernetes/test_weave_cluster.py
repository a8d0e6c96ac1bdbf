"""Test of a Weave Net cluster that is replaced node by node, as a DaemonSet updates it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.cni.calls.runtime import Pod
from tests.netns.kube import Cluster, add
from tests.netns.kubernetes import weave_net
from tests.netns.support import PASSWORD, has_interface, netns
from tests.waiting import until
from weftnet.cni.install import CONFLIST, MARKER
from weftnet.cni.orphans import PODS_DIRECTORY
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

#: Held by a pod that ended while Weave Net could not be notified.
LOST = "d" * 64


@pytest.fixture
def pods() -> Iterator[list[Pod]]:
    """Make six pods whose names have the length of a runtime's."""
    made = [Pod(f"{number}0123456" * 8) for number in range(6)]
    for pod in made:
        pod.run("ip", "link", "set", "lo", "up")
    yield made
    for pod in made:
        pod.close()


async def reach(pods: dict[str, Pod], why: str) -> None:
    """Wait until every pod reaches all others."""
    asked = "; ".join(f"ping -c 1 -W 2 {address} >&2 || echo {address}" for address in pods)
    for pod in pods.values():

        def answer(pod: Pod = pod) -> bool:
            return not pod.run("sh", "-c", asked)

        await until(answer, f"{pod.container[:7]} reaches all pods {why}")


async def division(host: Host) -> dict[str, int]:
    """Return how many addresses each node owns, as the host knows it."""
    return {one["NickName"]: one["NumIPs"] for one in (await host.addresses())["Peers"]}


async def held(host: Host) -> dict[str, list[str]]:
    """Return the addresses of each holder on the host."""
    found: dict[str, Any] = json.loads(
        (await host.run("curl", "-sS", "--unix-socket", host.http_socket, "http://weft/ip")).stdout
    )
    return {each["containerid"]: each["addrs"] for each in found["owned"]}


async def rules_removed(host: Host) -> None:
    """Wait for the removal of Weave Net's rules, which follows the node's own network policy."""

    async def are_gone() -> bool:
        return "WEAVE" not in (await host.run("iptables-save")).stdout

    await until(are_gone, f"Weave Net's rules are removed from {host.name}", poll_s=0.2)


async def test_a_cluster_is_taken_over_node_by_node(tmp_path: Path, pods: list[Pod]) -> None:
    async with Lab(3) as lab:
        with Cluster(lab, tmp_path) as cluster:
            for host in lab.hosts:
                cluster.join(host)
            async with anyio.create_task_group() as tasks:  # it takes a majority to divide
                for host in lab.hosts:
                    others = [other.address for other in lab.hosts if other is not host]
                    tasks.start_soon(weave_net.start, host, others, len(lab.hosts))
            for host in lab.hosts:
                await host.expose()
            weave_net.register(cluster.api, lab.hosts)
            running = {add(cluster, *pair): pair[1] for pair in zip(lab.hosts, pods, strict=False)}
            await reach(running, "by Weave Net")
            before = await division(lab.hosts[0])

            for host, own, fresh in zip(lab.hosts, pods, pods[3:], strict=False):
                address = next(one for one, pod in running.items() if pod is own)
                exposed = (await held(host))["weave:expose"]
                await weave_net.end(host, **{LOST: str(IPv4Address(address) + 100)})
                cluster.start(host, HOST_ROOT=weave_net.root_of(host), WEAVE_PASSWORD=PASSWORD)
                await cluster.serving(host)
                assert own.addresses() == [f"{address}/12"]
                owned = await held(host)
                assert owned[own.container] == [f"{address}/12"]
                assert owned["weave:expose"] == exposed
                assert {path.name[:64] for path in (host.run_path / PODS_DIRECTORY).iterdir()} == {
                    own.container,
                    LOST,
                }
                assert not has_interface(host, "vethwe-pcap")
                await rules_removed(host)
                shape = json.loads((host.run_path / "net.d" / CONFLIST).read_text())
                assert shape["plugins"][0][MARKER], "the network list is ours"
                await reach(running, f"after {host.name} was taken over")
                running[add(cluster, host, fresh)] = fresh
                await reach(running, f"with a new pod on {host.name}")

            assert len(running) == 6, "no address twice"
            assert await division(lab.hosts[0]) == before, "nobody's range has changed"
            listed = json.loads(cluster.api.annotations()["kube-peers.weave.works/peers"])
            assert {one["PeerName"] for one in listed["Peers"]} == {
                host.peer_name for host in lab.hosts
            }
            # pods that Weave Net has attached end like any other
            for host, own in zip(lab.hosts, pods, strict=False):
                cluster.call(host, "DEL", own).assert_empty()
                assert own.container not in await held(host)
