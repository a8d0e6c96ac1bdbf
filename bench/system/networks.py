"""A benchmark of new connections with many isolated networks, compared with a mesh that has none.

Each variant has its own two hosts, and only one variant has traffic at a time.
"""

from __future__ import annotations

from typing import Final

import httpcore2
import msgspec

from bench.environment import BUILD
from bench.figures import Figures, Rounds, at_least
from bench.system import load
from bench.system.load import LoadError, Pair
from weftnet.lab import preflight
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

NETWORKS: Final = 200


async def _populate(lab: Lab, host: Host, count: int) -> None:
    """Give each of ``count`` networks a container; by the API, since commands take minutes."""
    async with httpcore2.AsyncConnectionPool(uds=str(host.run_path / "weave.sock")) as api:
        for number in range(count):
            guest = lab.new_guest(host, f"idle{host.index}-{number}")
            response = await api.request(
                "POST",
                f"http://localhost/attach/{guest.name}",
                headers={"Content-Type": "application/json"},
                content=msgspec.json.encode({"pid": guest.pid, "networks": [f"net{number}"]}),
            )
            if response.status != 200:
                raise LoadError(f"{guest.name} is not attached: {response.content!r}")


async def _start(lab: Lab, variant: str, hosts: list[Host], networks: int) -> list[Pair]:
    first, second = hosts
    seeds = f"--ipalloc-init=seed={first.peer_name},{second.peer_name}"
    await first.start_weft(seeds, peers=[])
    await second.start_weft(seeds, peers=[first.address])
    await second.wait_established(1)
    for host in hosts:
        await _populate(lab, host, networks)
    places = enumerate((first, second, first))
    client, remote, local = ends = [lab.new_guest(host, f"{variant}{n}") for n, host in places]
    for each in ends:
        await each.attach(f"--network=net{networks // 2}" if networks else "net:default")
    if not (await client.ping(remote.ipv4, count=1, wait_s=30.0)).ok:
        raise LoadError(f"{variant}: the containers do not reach each other")
    return [Pair(variant, client, remote), Pair(f"{variant}-local", client, local)]


async def run(networks: int = NETWORKS, rounds: int = 5, turns: int = 10) -> Figures:
    """Build the lab, measure all variants, and remove the lab.

    Raises:
        WeftError: the user is not root, or something in the lab does not work.
    """
    preflight.check((*preflight.ALWAYS, "nft"))
    tool = load.build_tool("tcp_rr", BUILD)
    rates: Rounds = {}
    async with Lab(4, containers=0) as lab:
        pairs = await _start(lab, "named", lab.hosts[:2], networks)
        pairs += await _start(lab, "none", lab.hosts[2:], 0)
        for number in range(rounds):
            print(f"  networks, round {number + 1} of {rounds}", flush=True)
            turn = load.rotated(pairs, number)
            found = await load.requests_in_turns(turn, tool, turns=turns, modes=("crr",))
            load.add_round(rates, found["crr"])
    figures = Figures()
    text = f"new connections/s with {NETWORKS} named networks ÷ with none"
    figures.ratio("crr_200_networks_over_none", rates["named"], rates["none"], text, at_least(0.9))
    local = rates["named-local"], rates["none-local"]
    text = "the same between containers of one host"
    figures.ratio("local_crr_200_networks_over_none", *local, text)
    return figures
