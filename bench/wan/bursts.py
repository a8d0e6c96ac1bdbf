"""A measurement of how much of a burst of numbered UDP datagrams arrives across a lab."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from anyio import to_thread

from weftnet.lab.node import Node

#: A datagram that arrives later than this after the last burst counts as lost.
_DRAIN_S: Final = 2.0
_NUMBER_LEN: Final = 4
_SO_RCVBUFFORCE: Final = 33
_BUFFER_BYTES: Final = 16 << 20


@dataclass(slots=True, frozen=True)
class Bursts:
    """A flow of ``per_s`` bursts a second, each of ``count`` datagrams of ``size`` bytes."""

    count: int
    size: int
    per_s: float

    async def send(self, sender: Node, receiver: Node, address: str, seconds: float) -> float:
        """Send to the receiver's ``address`` for a time; return the share that has arrived."""
        with sender.call(udp_socket) as source, receiver.call(udp_socket) as sink:
            sink.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
            sink.bind((address, 0))
            sink.setblocking(False)
            # a thread, because the sender blocks, as an application's socket does by default
            return await to_thread.run_sync(self._run, source, sink, seconds)

    def _run(self, source: socket.socket, sink: socket.socket, seconds: float) -> float:
        destination, bursts = sink.getsockname(), max(1, round(seconds * self.per_s))
        arrived: set[bytes] = set()
        begun = time.monotonic()
        for burst in range(bursts):
            for number in range(burst * self.count, (burst + 1) * self.count):
                with suppress(OSError):  # shows as a loss
                    source.sendto(number.to_bytes(_NUMBER_LEN).ljust(self.size), destination)
            next_at = begun + (burst + 1) / self.per_s
            time.sleep(_DRAIN_S if burst == bursts - 1 else max(0, next_at - time.monotonic()))
            with suppress(BlockingIOError):
                while True:
                    arrived.add(sink.recv(_NUMBER_LEN))
        return len(arrived) / (bursts * self.count)


def udp_socket() -> socket.socket:
    """Open a UDP socket in the calling thread's network namespace."""
    return socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
