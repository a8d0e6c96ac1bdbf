"""Helper that sends numbered datagrams between two containers, to detect when traffic was lost."""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack, suppress

import anyio

from tests.waiting import until
from weftnet.lab.container import Container

_PORT = 7000
_INTERVAL_S = 0.05


class Traffic:
    """Datagrams in both directions. Only the sender's clock counts, so delays are no loss."""

    def __init__(self, one: Container, other: Container, held: ExitStack) -> None:
        self._senders = one.name, other.name
        self._sockets = []
        for source, target in ((one, other), (other, one)):
            end = held.enter_context(source.call(lambda: socket.socket(type=socket.SOCK_DGRAM)))
            end.bind(("", _PORT))
            end.setblocking(False)
            self._sockets.append((end, (target.address, _PORT)))
        self._sent_at: list[float] = []
        self._arrived: set[int] = set()

    async def run(self) -> None:
        """Send and receive until cancelled."""
        while True:
            for end, target in self._sockets:
                with suppress(OSError):  # the datagram then counts as lost
                    end.sendto(b"%d" % len(self._sent_at), target)
                self._sent_at.append(time.monotonic())
            await anyio.sleep(_INTERVAL_S)
            for end, _ in self._sockets:
                with suppress(BlockingIOError):
                    while True:
                        self._arrived.add(int(end.recv(32)))

    async def until_flowing(self) -> float:
        """Wait until ten new datagrams in a row have arrived; return when the first was sent."""
        first = len(self._sent_at)

        def is_flowing() -> bool:
            nonlocal first
            while first + 10 <= max(self._arrived, default=0) + 1:
                if self._arrived.issuperset(range(first, first + 10)):
                    return True
                first += 1
            return False

        await until(is_flowing, "datagrams pass in both directions")
        return self._sent_at[first]

    def lost(self, since: float, before: float) -> list[tuple[str, float]]:
        """List sender and time of the datagrams of a period that have not arrived."""
        return [
            (self._senders[number % 2], at)
            for number, at in enumerate(self._sent_at)
            if since <= at < before and number not in self._arrived
        ]
