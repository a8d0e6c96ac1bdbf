"""Test traffic of numbered UDP datagrams between containers, to detect loss, duplicates and pauses.

::

    with NumberedTraffic(lab.containers, [BROADCAST, GROUP]) as traffic:
        await relay.stop_weft()
    assert not any(each.lost or each.doubled for each in traffic.flows())
"""

from __future__ import annotations

import select
import socket
import struct
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise, permutations
from typing import Final, Self

from weftnet.lab.container import Container
from weftnet.linux import uapi

BROADCAST: Final = "255.255.255.255"
GROUP: Final = "239.1.1.1"

_PORT: Final = 7300
#: The payload: the index of the sender, the index of the destination, and the sequence number.
_DATAGRAM: Final = struct.Struct("!HHI")
#: Time to keep receiving after the last datagram was sent. Later arrivals count as lost.
_DRAIN_S: Final = 0.5
_BUFFER_BYTES: Final = 8 << 20


@dataclass(slots=True, frozen=True)
class Flow:
    """What one container has received from one sender for one destination.

    ``gap_s`` is the longest time without a datagram. ``last_loss_at`` is when the last lost
    datagram was sent, and ``last_arrival_at`` is when the last datagram arrived. Both are values of
    ``time.monotonic``, or 0 if there was no such datagram.
    """

    sender: str
    receiver: str
    destination: str
    lost: int
    doubled: int
    gap_s: float
    last_loss_at: float
    last_arrival_at: float


def join_group(container: Container) -> socket.socket:
    """Make a container a listener of :data:`GROUP`, until the returned socket is closed."""

    def join() -> socket.socket:
        member = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        request = socket.inet_aton(GROUP) + socket.inet_aton(container.ipv4)
        member.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, request)
        return member

    return container.call(join)


class NumberedTraffic:
    """A context manager that sends datagrams from each container to each destination.

    A destination is :data:`BROADCAST`, :data:`GROUP`, or the address of one of the containers. For
    :data:`GROUP`, the containers must have joined the group with :func:`join_group`.
    """

    def __init__(
        self, containers: Sequence[Container], destinations: Sequence[str], per_s: float = 100
    ) -> None:
        self._containers = containers
        self._destinations = destinations
        self._interval_s = 1 / per_s
        self._sockets: list[socket.socket] = []
        self._sent_at: list[float] = []
        #: Sequence numbers and arrival times, by the indices of sender, receiver and destination.
        self._arrivals = defaultdict[tuple[int, int, int], list[tuple[int, float]]](list)
        self._stopped = threading.Event()
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            for each in self._containers:
                self._sockets.append(stack.enter_context(each.call(partial(_open, each.interface))))
            # Use a thread, because the lab's set-up commands block the event loop.
            thread = threading.Thread(target=self._run, name="lab-numbered")
            thread.start()
            stack.callback(thread.join)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._stack.close()

    def is_arriving(self, since: float) -> bool:
        """Return True if each flow has delivered a datagram that was sent after ``since``."""
        arrivals = (self._arrivals.get(key) for key in self._expected())
        return all(each and self._sent_at[each[-1][0]] > since for each in arrivals)

    def flows(self) -> list[Flow]:
        """Return the result of each flow. Call this after the ``with`` block."""
        return [self._flow(*key) for key in self._expected()]

    def _expected(self) -> list[tuple[int, int, int]]:
        return [
            (sender, receiver, index)
            for sender, receiver in permutations(range(len(self._containers)), 2)
            for index, destination in enumerate(self._destinations)
            if destination in (BROADCAST, GROUP, self._containers[receiver].ipv4)
        ]

    def _flow(self, sender: int, receiver: int, destination: int) -> Flow:
        arrivals = self._arrivals[sender, receiver, destination]
        numbers = {number for number, _ in arrivals}
        losses = [at for number, at in enumerate(self._sent_at) if number not in numbers]
        times = [self._sent_at[0], *(at for _, at in arrivals), self._sent_at[-1]]
        return Flow(
            self._containers[sender].name,
            self._containers[receiver].name,
            self._destinations[destination],
            lost=len(losses),
            doubled=len(arrivals) - len(numbers),
            gap_s=max(later - earlier for earlier, later in pairwise(times)),
            last_loss_at=max(losses, default=0.0),
            last_arrival_at=arrivals[-1][1] if arrivals else 0.0,
        )

    def _run(self) -> None:
        while not (self._stopped.is_set() and self._sent_at):
            self._send()
            self._receive_until(self._sent_at[-1] + self._interval_s)
        self._receive_until(time.monotonic() + _DRAIN_S)

    def _send(self) -> None:
        number = len(self._sent_at)
        self._sent_at.append(time.monotonic())
        for sender, each in enumerate(self._sockets):
            for index, destination in enumerate(self._destinations):
                with suppress(OSError):  # A failed send is counted as a lost datagram.
                    each.sendto(_DATAGRAM.pack(sender, index, number), (destination, _PORT))

    def _receive_until(self, end: float) -> None:
        receivers = {each.fileno(): index for index, each in enumerate(self._sockets)}
        sockets = select.poll()
        for fd in receivers:
            sockets.register(fd, select.POLLIN)
        while True:
            for fd, _ in sockets.poll(1000 * max(0, end - time.monotonic())):
                self._receive(receivers[fd])
            if time.monotonic() >= end:
                return

    def _receive(self, receiver: int) -> None:
        with suppress(BlockingIOError):
            while True:
                sender, index, number = _DATAGRAM.unpack(self._sockets[receiver].recv(64))
                if number < len(self._sent_at):  # A higher number is left over from an earlier run.
                    self._arrivals[sender, receiver, index].append((number, time.monotonic()))


def _open(interface: str) -> socket.socket:
    made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
    made.setsockopt(socket.SOL_SOCKET, uapi.SO_RCVBUFFORCE, _BUFFER_BYTES)
    made.bind(("", _PORT))
    return made
