"""Netlink sockets that receive the kernel's notifications."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable
from typing import Final

import anyio

from weftnet.base.readiness import wait_readable
from weftnet.linux.netlink import RECEIVE_LEN, NetlinkSocket

#: Limits the work that a flood of changes causes.
_PAUSE_S: Final = 0.5


class EventSocket(NetlinkSocket):
    """A socket that queues the notifications of its groups from the moment it is opened."""

    def take(
        self, length: int = RECEIVE_LEN, count_max: int | None = None
    ) -> tuple[list[bytes], bool]:
        """Return the queued datagrams, and True if the queue overflowed; never wait.

        Only the first ``length`` bytes of each are read.
        """
        found: list[bytes] = []
        lost = False
        while len(found) != count_max:
            try:
                found.append(self._socket.recv(length, socket.MSG_DONTWAIT))
            except BlockingIOError:
                break
            except OSError as err:
                if err.errno != errno.ENOBUFS:
                    raise
                lost = True
        return found, lost

    async def receive(self) -> tuple[list[bytes], bool]:
        """Wait for notifications; return them as :meth:`take` does."""
        await wait_readable(self.fileno())
        return self.take()


async def watch_route_events(groups: int, check: Callable[[], None], interval_s: float) -> None:
    """Call ``check`` at once, after events in these rtnetlink groups, and every ``interval_s``.

    Changes come in bursts, so the first one is handled immediately and the rest after a pause.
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
