"""Tests that no frame is lost while the flow cache adds or removes its programs on a port."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

from tests.netns.flow_cache.network import use_tcx
from tests.netns.support import netns, new_container
from tests.waiting import until
from weftnet.lab.container import Container
from weftnet.lab.lab import Lab

pytestmark = netns()


def _exchange(ends: list[socket.socket], done: threading.Event) -> None:
    while not done.is_set():
        for sender, receiver in (ends, ends[::-1]):
            sender.send(b".")
            receiver.recv(1)


@contextmanager
def _without_loss(*pair: Container) -> Iterator[None]:
    """Send datagrams to and fro without a pause, and raise TimeoutError if one is lost.

    They are those of port 53, which pass the ports' qdiscs since they are never cached.
    """
    with ExitStack() as stack:
        ends = [each.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) for each in pair]
        for end, other in zip(ends, reversed(pair), strict=True):
            stack.enter_context(end).settimeout(5)
            end.bind(("", 53))
            end.connect((other.ipv4, 53))
        done = threading.Event()
        running = stack.enter_context(ThreadPoolExecutor(1)).submit(_exchange, ends, done)
        try:
            yield
        finally:
            done.set()
        running.result()


async def test_hooks_come_and_go_without_a_loss() -> None:
    async with Lab(1, containers=0) as lab:
        await lab.start_weft()
        (host,) = lab.hosts
        attached, by_hand = lab.new_guest(host, "attached"), new_container(lab, host, 9)
        await attached.attach()
        use_tcx(by_hand)

        async def qdiscs() -> str:
            lines = (await host.run("tc", "qdisc", "show")).stdout.splitlines()
            return "\n".join(line for line in lines if "clsact" in line and "vethwepl" in line)

        async def are_hooked() -> bool:
            return len((await host.report())["FlowCache"]["DeliveredBytes"]) == 2

        before = await qdiscs()
        assert before, "the attach adds it while the port is down"
        with _without_loss(attached, by_hand):
            await until(are_hooked, "both ports have the programs")
            assert await qdiscs() == before
            await host.stop_weft()
        await host.start_weft("--no-flow-cache", peers=[])
        await lab.new_guest(host, "uncached").attach()
        assert await qdiscs() == before
