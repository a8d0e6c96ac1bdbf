"""Checks of a whole cluster that several tests make."""

from __future__ import annotations

import json

import anyio

from tests.lab.kubernetes import web
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.waiting import until


async def all_answer(cluster: Cluster, servers: web.Web) -> None:
    """Wait until every pod and node reaches every pod and the Service."""
    wrong: list[str] = []
    with anyio.move_on_after(120):
        while True:
            answers = await web.ask_everywhere(cluster, servers)
            wrong = [line for each in answers for line in web.missing(servers, each)]
            if not wrong:
                return
    raise AssertionError(wrong)


async def owners(node: KubeNode) -> list[tuple[str, int]]:
    """Return the peers that own addresses, each with their number, as a node knows them."""
    status = json.loads(await node.host.weft_command("status", "ipam", "--json"))
    return sorted((peer["NickName"], peer["NumIPs"]) for peer in status["Peers"])


async def is_encrypted(cluster: Cluster) -> bool:
    """Return whether a node has an encrypted connection."""
    done = await cluster.ask("exec", *DAEMON_SET, "--", "weft", "status", "connections")
    return "established encrypted" in done.stdout


async def until_placeholders_request(cluster: Cluster, requests: dict[str, str] | None) -> None:
    """Wait until each node has one placeholder, which runs and has these requests."""

    async def are_there() -> bool:
        found = await cluster.get("pods", DAEMON_SET[0], "--selector=name=weave-net-reserve")
        return [
            (pod["status"]["phase"], pod["spec"]["containers"][0]["resources"].get("requests"))
            for pod in found["items"]
        ] == [("Running", requests)] * len(cluster.nodes)

    await until(are_there, f"the placeholders request {requests}", timeout_s=120, poll_s=1)
