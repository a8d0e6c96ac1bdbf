"""Netlink sockets that receive the kernel's notifications."""

from __future__ import annotations

import errno
import socket
import sys
from collections.abc import Callable
from typing import Final

import anyio

from weftnet.base.readiness import wait_readable
from weftnet.linux import socket_filter, uapi
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.linux.netlink import RECEIVE_LEN, NetlinkSocket

#: Limits the work that a flood of changes causes.
_PAUSE_S: Final = 0.5
#: Offset of the low byte of a message's type.
TYPE_AT: Final = 4 if sys.byteorder == "little" else 5
#: Offset of a link's name, which the kernel writes as the first attribute.
_NAME_AT: Final = 36
#: The beginning of a socket filter that drops the notifications about containers' ports.
WITHOUT_PORTS: Final = (
    socket_filter.load_byte(TYPE_AT),
    socket_filter.skip(uapi.RTM_NEWLINK, equal=1),
    socket_filter.skip(uapi.RTM_DELLINK, other=5),
    socket_filter.load_word(_NAME_AT),
    socket_filter.skip(int.from_bytes(HOST_PREFIX[:4].encode()), other=3),
    socket_filter.load_word(_NAME_AT + 4),
    socket_filter.skip(int.from_bytes(HOST_PREFIX[4:].encode()), other=1),
    socket_filter.DROP,
)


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


def route_events(groups: int) -> EventSocket:
    """Open a socket for rtnetlink groups; containers' ports, which have no routes, are left out."""
    return EventSocket(socket.NETLINK_ROUTE, groups, program=(*WITHOUT_PORTS, socket_filter.ACCEPT))


async def watch_route_events(groups: int, check: Callable[[], None], interval_s: float) -> None:
    """Call ``check`` at once, after events in these rtnetlink groups, and every ``interval_s``.

    Changes come in bursts, so the first one is handled immediately and the rest after a pause.
    """
    with route_events(groups) as events:
        while True:
            seen, lost = events.take(length=1)
            check()
            if seen or lost:
                await anyio.sleep(_PAUSE_S)
            else:
                with anyio.move_on_after(interval_s):
                    await wait_readable(events.fileno())
