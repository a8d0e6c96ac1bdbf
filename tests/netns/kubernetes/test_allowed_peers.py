"""Tests of who may join the network of a cluster that has no password."""

from __future__ import annotations

from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from tests.netns.kube import OPEN, Cluster
from tests.netns.kubernetes import weave_net
from tests.netns.kubernetes.nodes import connected, event, is_greeted
from tests.netns.support import http_get, netns
from tests.waiting import until
from weftnet.base import timer_scale
from weftnet.kube_pod.node_gate import ANNOTATION
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

RANGE = ("--ipalloc-range", weave_net.RANGE)


@pytest.fixture(autouse=True)
def shortest_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the nodes' timers, so that a deleted Node lingers for 12 s only."""
    monkeypatch.setenv(timer_scale.VARIABLE, "0.1")


def second_address(host: Host) -> str:
    """Give the host another address on the underlay, and return it."""
    address = f"{host.address.rpartition('.')[0]}.{200 + host.index}"
    host.ip(f"addr add {address}/24 dev eth0")
    return address


async def test_only_nodes_join(tmp_path: Path) -> None:
    async with Lab(3, containers=0) as lab:
        first, second, stranger = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            listed, late = second_address(stranger), f"{stranger.address.rpartition('.')[0]}.250"
            stranger.ip(f"addr add {late}/24 dev eth0")
            # the routes of both Nodes choose an address that their objects lack
            for host, other in ((first, second), (second, first)):
                host.ip(f"route add {other.address} dev eth0 src {second_address(host)}")
                cluster.join(host)
                cluster.start(host, "--host=", ALLOWED_PEERS=f"{listed}/32", **OPEN)
            await cluster.serving(first)
            await cluster.serving(second)
            await connected(first, second)
            assert await is_greeted(stranger, first, listed)

            await stranger.start_weft(*RANGE, peers=[first.address], attach=False)
            await event(cluster, first, stranger.address, "ALLOWED_PEERS", "[peer-not-allowed]")
            assert "weft_refused_connections_total 0" not in await http_get(first, "/metrics")
            assert first.name not in await http_get(stranger, "/status/peers")
            await stranger.stop_weft()

            async def register() -> None:
                await anyio.sleep(0.2)
                cluster.api.add_node("late", late)

            async with anyio.create_task_group() as tasks:
                tasks.start_soon(register)
                assert await is_greeted(stranger, first, late), "it dialled before its Node came"

            # without the API, a Node that is known but not dialled still may, and nobody else
            addresses = [{"type": "InternalIP", "address": each} for each in (late, listed)]
            cluster.api.add_node("late", addresses=addresses)
            cluster.api.delete_node(second.name)
            await connected(first)
            cluster.api.is_silent = True
            await first.stop_weft()
            cluster.start(first)
            assert await is_greeted(stranger, first, listed)
            assert not await is_greeted(second, first)


async def test_an_outside_peer_stays_through_a_migration(tmp_path: Path) -> None:
    """A node without ``--kubernetes``, which admits all, stands in for Weave Net."""
    async with Lab(3, containers=0) as lab:
        node, outside, new = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            cluster.join(node)
            await node.start_weft(*RANGE, "--no-fastdp", peers=[], attach=False)
            await node.expose()
            await outside.start_weft(*RANGE, peers=[node.address], attach=False)
            await connected(node, outside)
            await weave_net.end(node)
            cluster.start(node, HOST_ROOT=weave_net.root_of(node))
            await cluster.serving(node)
            await connected(node, outside)
            await until(lambda: ANNOTATION in cluster.api.annotations(), "it is shared")
            assert cluster.api.annotations()[ANNOTATION] == outside.address
            assert f"{outside.address}; list those" in await node.weft_status()

            cluster.join(new)
            cluster.start(new)
            await cluster.serving(new)
            await connected(new, node, outside)
            await new.stop_weft()
            cluster.api.is_silent = True
            cluster.start(new)
            assert await is_greeted(outside, new)
