"""One `kubectl apply`, and the cluster has its pod network."""

from __future__ import annotations

import pytest

from tests.kubernetes.checks import owners
from weftnet.lab.kubernetes import web
from weftnet.lab.kubernetes.cluster import Cluster

pytestmark = [pytest.mark.netns, pytest.mark.anyio, pytest.mark.timeout(900)]


async def test_everybody_reaches_all_pods_and_the_service(
    cluster: Cluster, servers: web.Web
) -> None:
    answers = await web.ask_everywhere(cluster, servers)
    assert [line for each in answers for line in web.missing(servers, each)] == []


async def test_the_nodes_say_that_the_network_is_there(cluster: Cluster, servers: web.Web) -> None:
    for node in (await cluster.get("nodes"))["items"]:
        states = {each["type"]: each["status"] for each in node["status"]["conditions"]}
        assert states["NetworkUnavailable"] == "False"


async def test_the_ring_is_initialised_once(cluster: Cluster, servers: web.Web) -> None:
    """However many nodes start at the same moment."""
    found = [await owners(node) for node in cluster.nodes]
    assert found[1:] == found[:-1]
    assert sum(count for _, count in found[0]) == 1 << 20
