"""Tests of a thin mesh of real nodes, three of which run release 0.2.0.

Ref: docs/guides/peers.md#large-networks.

``WEFT_THIN_NODES`` is the number of nodes.
"""

from __future__ import annotations

import os
import socket
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from itertools import permutations

import anyio
import pytest

from tests.netns.support import PASSWORD, netns
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

NODES = int(os.environ.get("WEFT_THIN_NODES", "16"))
PATIENCE_S = 120.0
_PORT = 7200

pytestmark = netns(600)


class Sockets:
    """A UDP socket in each container; one thread drives them all."""

    def __init__(self, containers: Sequence[Container], stack: ExitStack) -> None:
        self.of = {each.ipv4: stack.enter_context(each.call(self._open)) for each in containers}
        self._round = 0

    @staticmethod
    def _open() -> socket.socket:
        made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        made.bind(("", _PORT))
        return made

    async def exchange(self, pairs) -> Counter:
        """Send a datagram for each source and destination; count what arrives within a second."""
        self._round += 1
        tag, arrived = str(self._round).encode(), Counter()
        for source, destination in pairs:
            with suppress(OSError):
                self.of[source].sendto(tag, (destination, _PORT))
        await anyio.sleep(1.0)
        for address, each in self.of.items():
            with suppress(OSError):
                while True:
                    data, (source, _) = each.recvfrom(16)
                    arrived[source, address] += data == tag and source != address
        return +arrived

    async def until_all_reach(self, timeout_s: float) -> None:
        """Wait until all pairs talk, and then until each broadcast arrives exactly once."""
        limit, pairs = time.monotonic() + timeout_s, set(permutations(self.of, 2))
        for sent in (pairs, [(each, "10.47.255.255") for each in self.of]):
            while (arrived := await self.exchange(sent)) != Counter(pairs):
                wrong = {pair: arrived[pair] for pair in pairs if arrived[pair] != 1}
                assert time.monotonic() < limit, wrong


async def start(lab: Lab, host: Host) -> None:
    options = () if host.code else ("--full-mesh-limit=8", "--flood-limit=8")
    await host.start_weft(
        *options, peers=lab.targets(host), password=PASSWORD, ready_timeout_s=PATIENCE_S
    )


@pytest.mark.smoke
async def test_two_nodes_without_a_connection_take_a_direct_path():
    async with Lab(5) as lab:
        one, other = lab.hosts[2], lab.hosts[4]  # by their names, neighbours in no order
        await lab.start_weft("--full-mesh-limit=3", connect_timeout_s=None)

        async def is_direct() -> bool:
            ping = await one.containers[0].ping(other.containers[0])
            return ping.ok and (await one.path_to(other)).get("Route") == "direct"

        await until(is_direct, "the two have a direct path instead of a connection", poll_s=0.5)
        await lab.wait_connected()


@pytest.mark.daily
async def test_all_reach_each_other_also_after_a_third_has_died():
    async with Lab(NODES) as lab:
        for host in lab.hosts[1:7:2]:
            host.code = WEAVE_NET
        for first in range(0, NODES, 3):
            async with anyio.create_task_group() as group:
                for host in lab.hosts[first : first + 3]:
                    group.start_soon(start, lab, host)
        last = lab.hosts[-1]

        async def routes() -> Counter:
            return Counter([(await last.path_to(each)).get("Route") for each in lab.hosts[:-1]])

        async def is_thin() -> bool:
            found = await routes()
            return found["connection"] <= 8 + 3 + 1 and found.keys() <= {
                "connection",
                "idle",
                "direct",
            }

        await until(is_thin, "the last node has few connections", timeout_s=PATIENCE_S, poll_s=1.0)
        with ExitStack() as stack:
            sockets = Sockets(lab.containers, stack)
            await sockets.until_all_reach(PATIENCE_S)

            async def is_direct() -> bool:
                await sockets.exchange((last.containers[0].ipv4, each) for each in sockets.of)
                return (await routes()).keys() == {"connection", "direct"}

            await until(is_direct, "no frame of the last node is relayed", timeout_s=PATIENCE_S)
            print(await last.weft_status(), await last.weft_status("connections"))
            for host in lab.hosts[:-1:3]:  # with the one that all were given, and a legacy peer
                await host.kill_weft()
                del sockets.of[host.containers[0].ipv4]
            killed_at = time.monotonic()
            await sockets.until_all_reach(60.0)
            print(f"{len(sockets.of)} of {NODES} agree after {time.monotonic() - killed_at:.1f} s")
