"""Helpers that send bulk data over a TCP connection whose two ends belong to this process."""

from __future__ import annotations

import random
import select
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from tests.netns.flow_cache.flows import Plan, abort
from tests.netns.flow_cache.network import HOSTS, FlowLab
from weftnet.lab.node import Node

_BLOCK_LEN: Final = 1_000_003
_DATA: Final = memoryview(random.Random(1).randbytes(_BLOCK_LEN) * 2)
_STALLED_S: Final = 5.0


@contextmanager
def connected(client: Node, server: Node, address: str, port: int) -> Iterator[list[socket.socket]]:
    """Open a connection; yield the client's end and the server's."""
    with server.call(lambda: socket.create_server(("", port))) as listener:
        ends = [client.call(lambda: socket.create_connection((address, port), _STALLED_S))]
        ends.append(listener.accept()[0])
    try:
        for end in ends:
            end.setblocking(False)
        yield ends
    finally:
        for end in ends:
            abort(end)


def transfer(ends: Sequence[socket.socket], length: int) -> None:
    """Send ``length`` bytes from the first end to the second, and check each of them."""
    sender, receiver = ends
    sent = received = 0
    while received < length:
        readable, writable, _ = select.select(
            [receiver], [sender] if sent < length else [], [], _STALLED_S
        )
        assert readable or writable, f"stalled after {received} of {length} bytes"
        if writable:
            sent += sender.send(_DATA[sent % _BLOCK_LEN :][: min(length - sent, _BLOCK_LEN)])
        if readable:
            data = receiver.recv(_BLOCK_LEN)
            assert data, f"closed after {received} of {length} bytes"
            assert data.startswith(_DATA[received % _BLOCK_LEN :][: len(data)]), "other bytes"
            received += len(data)


def transfer_for(ends: Sequence[socket.socket], seconds: float) -> None:
    """Send at least 100 MB from the first end to the second, for at least ``seconds``."""
    until = time.monotonic() + seconds
    transfer(ends, 100_000_000)
    while time.monotonic() < until:
        transfer(ends, 10_000_000)


def transfer_cached(network: FlowLab, plan: Plan, length: int, direction: int = 0) -> None:
    """Transfer bytes over a running flow, and check that most packets have passed no bridge."""
    ends = network.flows[plan].ends
    drain(ends)
    network.count_uncached()
    before = {pod: count_packets(network, pod) for pod in (plan.client, plan.server)}
    transfer(ends[::-1] if direction else ends, length)
    uncached = network.count_uncached()
    for pod, packets in before.items():  # one end may see super-frames, and the other segments
        host = HOSTS[pod]
        assert 2 * uncached[host, plan.number] < count_packets(network, pod) - packets, (plan, host)


def count_packets(network: FlowLab, pod: str) -> int:
    """Return how many packets have passed the interface of a pod."""
    statistics = "/sys/class/net/eth0/statistics"
    return sum(
        int(network.pods[pod].read(f"{statistics}/{direction}_packets"))
        for direction in ("rx", "tx")
    )


def drain(ends: Sequence[socket.socket]) -> None:
    """Discard the messages that are on their way."""
    time.sleep(0.01)
    for end in ends:
        with suppress(BlockingIOError):
            while end.recv(_BLOCK_LEN):
                pass


def receive(end: socket.socket) -> bytes:
    """Wait for a socket's next bytes, its end or its error."""
    assert select.select([end], [], [], _STALLED_S)[0], "nothing has arrived"
    return end.recv(_BLOCK_LEN)
