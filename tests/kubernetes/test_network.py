"""Tests that one ``kubectl apply`` gives a cluster a working pod network."""

from __future__ import annotations

from contextlib import AsyncExitStack
from functools import partial

import pytest

from tests.kubernetes.checks import all_answer, owners
from tests.lab.kubernetes import web
from tests.lab.kubernetes.cluster import Cluster
from tests.waiting import until
from weftnet.base.ip import Family

pytestmark = [pytest.mark.netns, pytest.mark.anyio, pytest.mark.timeout(900)]


async def test_everybody_reaches_all_pods_and_the_service(
    cluster: Cluster, servers: web.Web
) -> None:
    answers = await web.ask_everywhere(cluster, servers)
    assert [line for each in answers for line in web.missing(servers, each)] == []


@pytest.mark.usefixtures("servers")
async def test_pods_and_the_service_have_ipv6_too(cluster: Cluster) -> None:
    await all_answer(cluster, await web.find(cluster, Family.IPV6))
    for node in cluster.nodes:  # by weave-init, since the lab leaves it off
        assert node.host.read("/proc/sys/net/ipv6/conf/all/forwarding").strip() == "1"


async def test_the_nodes_say_that_the_network_is_there(cluster: Cluster, servers: web.Web) -> None:
    for node in (await cluster.get("nodes"))["items"]:
        states = {each["type"]: each["status"] for each in node["status"]["conditions"]}
        assert states["NetworkUnavailable"] == "False"


async def test_the_ring_is_initialised_once(cluster: Cluster, servers: web.Web) -> None:
    """However many nodes start at the same moment."""
    found = [await owners(node) for node in cluster.nodes]
    assert found[1:] == found[:-1]
    assert sum(count for _, count in found[0]) == 1 << 20


NO_ENDPOINTS = """
apiVersion: v1
kind: Service
metadata: {name: nobody}
spec: {selector: {app: nobody}, ports: [{port: 80}], ipFamilyPolicy: RequireDualStack}
"""
CONNECT = "import socket, sys; socket.create_connection((sys.argv[1], 80), 5)"


async def test_the_refusals_of_kube_proxy_hold(cluster: Cluster, servers: web.Web) -> None:
    """On a host whose policy is DROP, and without a warning."""
    node = cluster.nodes[0]
    host, pod = node.host, ("exec", servers.pods[node.name], "--", "python3", "-c", CONNECT)

    async def has_rules(tool: str, address: str) -> bool:
        listed = (await host.run(tool, "-S")).stdout
        return "weft weave" in listed and f"-d {address}/" in listed

    async with AsyncExitStack() as undo:
        await cluster.apply(NO_ENDPOINTS)
        undo.push_async_callback(cluster.kubectl, "delete", "service", "nobody")
        addresses = (await cluster.get("service", "nobody"))["spec"]["clusterIPs"]
        for tool, address in zip(("iptables", "ip6tables"), addresses, strict=True):
            await host.run(tool, "-P", "FORWARD", "DROP")
            undo.push_async_callback(host.run, tool, "-P", "FORWARD", "ACCEPT")
            await until(partial(has_rules, tool, address), "the rules of both programs")
            forward = (await host.run(tool, "-S", "FORWARD")).stdout
            assert forward.index("KUBE-FORWARD") < forward.index("weft weave")
            assert "ConnectionRefusedError" in (await cluster.ask(*pod, address)).stderr
        assert not web.missing(servers, await web.probe_from_pod(cluster, servers, node.name))
        assert "packet-filter" not in await host.weft_command("status")
