"""Netlink sockets for the kernel's notifications about changes."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Sequence
from typing import Final, Self

import anyio

from weftnet.base.readiness import wait_readable
from weftnet.linux import socket_filter
from weftnet.linux.socket_filter import Instruction

_RECEIVE_LEN: Final = 65536
#: Limits the work that a flood of changes causes.
_PAUSE_S: Final = 0.5


class EventSocket:
    """A socket for all notifications since its construction. Use it as a context manager.

    ``groups`` is the mask of the protocol's groups. The kernel drops what ``program`` refuses.

    Raises:
        OSError: the kernel lacks the protocol, or this process the privilege.
    """

    def __init__(
        self,
        protocol: int,
        groups: int,
        *,
        buffer_bytes: int = 0,
        program: Sequence[Instruction] = (),
    ) -> None:
        flags = socket.SOCK_RAW | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        self._socket = socket.socket(socket.AF_NETLINK, flags, protocol)
        try:
            if buffer_bytes:
                self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
            if program:
                socket_filter.attach(self._socket, program)
            self._socket.bind((0, groups))
        except BaseException:
            self._socket.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def fileno(self) -> int:
        """Return the descriptor, which is readable when there are notifications."""
        return self._socket.fileno()

    def take(self, length: int = _RECEIVE_LEN) -> tuple[list[bytes], bool]:
        """Return the datagrams that have arrived, and True if some were lost; never wait.

        Only the first ``length`` bytes of each are read.
        """
        found: list[bytes] = []
        lost = False
        while True:
            try:
                found.append(self._socket.recv(length))
            except BlockingIOError:
                return found, lost
            except OSError as err:
                if err.errno != errno.ENOBUFS:
                    raise
                lost = True


async def watch_route_events(groups: int, check: Callable[[], None], interval_s: float) -> None:
    """Call ``check`` now, after events in these groups of rtnetlink, and at least so often.

    Changes come in bursts, so the first call after a rest is at once, and one more follows.
    """
    with EventSocket(socket.NETLINK_ROUTE, groups) as events:
        while True:
            seen, lost = events.take(length=1)
            check()
            if seen or lost:
                await anyio.sleep(_PAUSE_S)
            else:
                with anyio.move_on_after(interval_s):
                    await wait_readable(events.fileno())
