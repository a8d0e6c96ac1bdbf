"""Checks of a whole cluster that several tests make."""

from __future__ import annotations

import json

import anyio

from weftnet.lab.kubernetes import web
from weftnet.lab.kubernetes.cluster import Cluster
from weftnet.lab.kubernetes.node import KubeNode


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
