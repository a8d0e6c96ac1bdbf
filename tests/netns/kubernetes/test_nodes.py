"""Tests of nodes in a Kubernetes cluster: they join, are cleaned up, and run on without the API."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import anyio
import pytest

from tests.cni.calls.runtime import Pod
from tests.lab.nat import public_address, put_behind_nat
from tests.netns.kube import Cluster, add
from tests.netns.kubernetes.nodes import connected, event
from tests.netns.support import http_get, netns
from tests.waiting import until
from weftnet.cni.install import CONFLIST
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()


@pytest.fixture
def pods() -> Iterator[list[Pod]]:
    """Make four pods with a loopback interface, as a runtime does."""
    made = [Pod(f"pod{number}") for number in range(4)]
    for pod in made:
        pod.run("ip", "link", "set", "lo", "up")
    yield made
    for pod in made:
        pod.close()


def reach(pods: list[Pod], addresses: list[str]) -> None:
    """Check that every pod reaches every address."""
    for pod in pods:
        for address in addresses:
            pod.run("ping", "-c", "3", "-i", "0.2", "-W", "5", address)


async def owners(host: Host) -> dict[str, int]:
    """Return how many addresses each node owns, as the host knows it."""
    return {one["NickName"]: one["NumIPs"] for one in (await host.addresses())["Peers"]}


@pytest.mark.daily
async def test_three_nodes_start_at_once_on_an_empty_cluster(
    tmp_path: Path, pods: list[Pod]
) -> None:
    async with Lab(3) as lab:
        with Cluster(lab, tmp_path) as cluster:
            for host in lab.hosts:
                cluster.join(host)
            for host in lab.hosts:
                cluster.start(host)
            for host in lab.hosts:
                await cluster.serving(host)
                await host.wait_established(2)
            addresses = [add(cluster, *pair) for pair in zip(lab.hosts, pods, strict=False)]
            assert len(set(addresses)) == 3
            reach(pods[:3], addresses)


@pytest.mark.parametrize("mode", ["WEFT_HOST_KEYS", "WEFT_NO_PASSWORD"])
async def test_nodes_behind_nat_connect_by_an_external_ip(
    tmp_path: Path, pods: list[Pod], mode: str
) -> None:
    """Only the server's NAT forwards ports, and not for the server itself."""
    async with Lab(2, containers=0) as lab:
        server, home = lab.hosts
        cloud, _ = [await put_behind_nat(lab, [host]) for host in lab.hosts]
        public = public_address(server)
        inbound = f"type nat hook prerouting priority -100; iifname wan0 dnat to {server.address}"
        await cloud.run("nft", f"table ip cloud {{ chain in {{ {inbound}; }}; }}")
        to_api = f"type nat hook output priority -100; tcp dport 6443 dnat to {public}"
        await home.run("nft", f"table ip proxy {{ chain out {{ {to_api}; }}; }}")
        with Cluster(lab, tmp_path) as cluster:
            for host in lab.hosts:
                kinds = {"InternalIP": host.address, "ExternalIP": public_address(host)}
                listed = [{"type": kind, "address": each} for kind, each in kinds.items()]
                cluster.api.add_node(host.name, addresses=listed)
            for host, environ in ((server, {"KUBE_PEERS": public}), (home, {})):
                cluster.start(host, **environ, **{mode: "1"})
                await cluster.serving(host)
            addresses = [add(cluster, *pair) for pair in zip(lab.hosts, pods, strict=False)]
            reach(pods[:2], addresses)
            assert not await http_get(server, "/status/targets"), "it dials its own address"
            assert "unreachable" not in await home.weft_status()

            cluster.api.is_silent = True
            await home.stop_weft()
            cluster.start(home, **{mode: "1"})
            await until(lambda: "node ready" in home.weft.stderr(), "the node runs")
            await home.wait_established(1)
            await connected(home, server)
            assert await http_get(home, "/status/targets") == f"{server.address}|{public}\n"


async def test_the_api_is_unreachable(tmp_path: Path, pods: list[Pod]) -> None:
    """Nodes restart, pods come and go, and everything is in order when the API is back."""
    async with Lab(2) as lab:
        first, second = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            for host in lab.hosts:
                cluster.join(host)
                cluster.start(host)
            for host in lab.hosts:
                await cluster.serving(host)
            addresses = [add(cluster, *pair) for pair in zip(lab.hosts, pods, strict=False)]
            cluster.api.is_silent = True
            cluster.api.abort_watches()
            for host in lab.hosts:
                cluster.call(host, "STATUS", pods[0]).assert_empty()
                await host.stop_weft()
                cluster.call(host, "STATUS", pods[0]).assert_empty()
                cluster.start(host)
            for host in lab.hosts:
                await until(lambda host=host: bool(host.pids("router")), "a router")
                await host.wait_established(1)
            addresses.append(add(cluster, first, pods[2]))
            cluster.call(second, "DEL", pods[1]).assert_empty()
            addresses[1] = add(cluster, second, pods[1])
            reach(pods[:3], addresses)
            cluster.api.is_silent = False
            for host in lab.hosts:

                async def in_order(host: Host = host) -> bool:
                    return "API" not in await host.weft_status()

                await until(in_order, "the API is followed again", timeout_s=90)


@pytest.mark.daily
@pytest.mark.usefixtures("short_timers")
async def test_a_node_is_replaced(tmp_path: Path, pods: list[Pod]) -> None:
    """The remaining nodes take over its addresses, and the new node gets some."""
    async with Lab(3) as lab:
        first, second, third = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            for host in (first, second):
                cluster.join(host)
                cluster.start(host)
                await cluster.serving(host)
                add(cluster, host, pods[host.index])
            await cluster.kill(second)
            cluster.api.delete_node(second.name)
            cluster.join(third)
            cluster.start(third)
            await cluster.serving(third)

            async def taken_over() -> bool:
                return second.name not in await owners(first)

            await until(taken_over, "nobody has left addresses behind", timeout_s=90, poll_s=0.5)
            await until(
                lambda: second.peer_name not in str(cluster.api.annotations()), "it is forgotten"
            )
            assert sum((await owners(third)).values()) == 1 << 20
            await anyio.sleep(0.1)
            reach([pods[1]], [add(cluster, third, pods[3])])


@pytest.mark.usefixtures("short_timers")
async def test_pods_get_the_smallest_mtu_of_the_cluster(tmp_path: Path, pods: list[Pod]) -> None:
    """The interface wg0 counts only while it leads to a Node."""
    async with Lab(2) as lab:
        first, second = lab.hosts
        second.set_underlay_mtu(1400)
        second.ip("link add wg0 mtu 1380 up type veth peer name far", "link set far up")
        second.ip("addr add 172.30.0.2/24 dev wg0")
        with Cluster(lab, tmp_path) as cluster:
            for host in (second, first):
                cluster.join(host)
                cluster.start(host, "--host=")
                await cluster.serving(host)
                await until(
                    lambda host=host: bool(cluster.api.annotation(host.name, "weft/mtu")),
                    "it has announced its MTU",
                )
            assert f"MTU 1314 of the node {second.name}" in await first.weft_status()
            assert first.mtu("weave") == 1414
            add(cluster, first, pods[0])
            assert "mtu 1314 " in pods[0].run("ip", "link", "show", "eth0")

            async def is_reduced_to(mtu: int) -> bool:
                return f"MTU {mtu} of the node {second.name}" in await first.weft_status()

            cluster.api.add_node("remote", "172.30.0.3")
            await until(lambda: is_reduced_to(1294), "wg0 counts", poll_s=0.2)
            assert second.mtu("weave") == 1294
            second.ip(f"route add 172.30.0.3 dev {second.uplink}")
            await until(lambda: is_reduced_to(1314), "wg0 counts no more", poll_s=0.2)
            pods[0].run("ping", "-c1", "-w20", "-Mdo", "-s1286", add(cluster, second, pods[1]))

            await cluster.kill(second)
            second.ip("link set weave mtu 1500")
            cluster.api.refuses = 503
            cluster.start(second, "--host=")
            await until(lambda: second.mtu("weave") != 1500, "the router sets up the bridge")
            assert second.mtu("weave") == 1314, "the MTU is known without the list of Nodes"


@pytest.mark.daily
@pytest.mark.usefixtures("short_timers")
async def test_breaches_are_events_and_stop_no_cluster_that_works(tmp_path: Path) -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        listed = first.run_path / "net.d" / CONFLIST
        for host in lab.hosts:
            host.ip("link add lan0 type veth peer name far", "link set lan0 up", "link set far up")
            host.ip("addr add 10.40.0.10/24 dev lan0")
        with Cluster(lab, tmp_path) as cluster:
            for host in lab.hosts:
                cluster.api.add_node(host.name, "10.0.2.15")
            cluster.api.nodes[first.name]["spec"] = {"podCIDR": "10.244.0.0/24"}

            cluster.start(first)
            await event(cluster, first, "10.40.0.0/24 on lan0", "[pods-not-served]")
            await event(cluster, first, "10.244.0.0/24", "IPALLOC_RANGE", "[pod-cidr-mismatch]")
            assert not listed.exists(), "a new cluster does not begin to use the range"
            first.ip("addr flush dev lan0")
            await cluster.serving(first)

            first.ip("addr add 10.41.0.10/24 dev lan0")
            listed.unlink()
            cluster.start(second)
            await event(cluster, first, "10.41.0.0/24 on lan0", "[range-overlap]")
            await event(cluster, second, "10.0.2.15", "--node-ip", "[node-address-unusable]")
            await event(cluster, second, f"has not arrived from the Node {first.name}")
            await until(listed.exists, "the list is restored")

            for host in lab.hosts:
                cluster.join(host)
            await cluster.serving(second)  # a new node of a cluster that uses the range

            await cluster.kill(first)
            listed.unlink()
            cluster.start(first)
            await cluster.serving(first)  # an update
