"""Netlink sockets that receive the kernel's notifications, and the loop that reacts to them.

Most subsystems only need to know that something has changed. They then read the whole state again,
so neither the content of a notification nor the loss of one matters to them. Such a subsystem runs
:func:`watch_rtnetlink`, and usually passes ``Reconciler.request`` as the callback. An owner that
has to open the socket itself, for example in another namespace, calls :meth:`EventSocket.watch`.

A task that must handle the content of notifications in order with its other work calls
:meth:`EventSocket.take` or :meth:`EventSocket.receive`. Both report a queue overflow, after which
the task has to read the whole state again.
"""

from __future__ import annotations

import errno
import logging
import socket
import sys
from collections.abc import Callable, Sequence
from typing import Final

import anyio

from weftnet.base.readiness import wait_readable
from weftnet.base.reconciler import keep_running
from weftnet.linux import socket_filter, uapi
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.linux.netlink import RECEIVE_LEN, NetlinkSocket
from weftnet.linux.socket_filter import Instruction

log = logging.getLogger(__name__)

#: Default pause after a change. It limits the work that a flood of notifications causes.
_PAUSE_S: Final = 0.5
#: Offset of the low byte of the type in a netlink message.
TYPE_AT: Final = 4 if sys.byteorder == "little" else 5
#: Offset of the name in a message about a link. The kernel writes the name as the first attribute.
_NAME_AT: Final = 36
#: The first instructions of a socket filter. They drop the link notifications about the host ends
#: of containers' veth pairs. For every other message, the filter continues after them.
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
_ALL_BUT_PORTS: Final = (*WITHOUT_PORTS, socket_filter.ACCEPT)


class EventSocket(NetlinkSocket):
    """A socket that queues the notifications of its groups from the moment it is opened."""

    def take(
        self, length: int = RECEIVE_LEN, count_max: int | None = None
    ) -> tuple[list[bytes], bool]:
        """Return the queued datagrams without waiting, and whether the queue has overflowed.

        Each datagram is truncated to ``length`` bytes. At most ``count_max`` datagrams are read.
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
        """Wait for notifications, and return the same result as :meth:`take`."""
        await wait_readable(self.fileno())
        return self.take()

    def discard(self) -> bool:
        """Empty the queue, and return whether any notification has arrived or was lost."""
        found, lost = self.take(length=1)  # XFRM notifications contain keys, so copy no more.
        if lost:
            log.debug("netlink events lost")
        return lost or bool(found)

    async def watch(
        self,
        on_change: Callable[[], None],
        *,
        pause_s: float = _PAUSE_S,
        interval_s: float | None = None,
        at_once: bool = False,
        read: Callable[[EventSocket], bool] = discard,
    ) -> None:
        """Call ``on_change`` after notifications and after a queue overflow, until cancelled.

        The first notification of a burst causes a call immediately. All that arrive during the
        following ``pause_s`` cause one further call. ``at_once`` adds a call at the start.

        ``interval_s`` is for state that can change without a notification, or shortly after one.
        With it, ``on_change`` is also called at the start, after every pause, and whenever the
        socket has been silent for ``interval_s``.

        ``read`` empties the queue and returns whether anything has changed. Pass your own function
        if you need the content of the notifications.
        """
        while True:
            has_changed = read(self)
            if has_changed or at_once or interval_s is not None:
                on_change()
            at_once = False
            if has_changed:
                await anyio.sleep(pause_s)
            else:
                with anyio.move_on_after(interval_s):
                    await wait_readable(self.fileno())


def route_events(groups: int, program: Sequence[Instruction] = _ALL_BUT_PORTS) -> EventSocket:
    """Open a socket for the rtnetlink groups in the mask ``groups``, with a socket filter.

    The default filter drops link notifications about containers' ports, which have no routes.
    """
    return EventSocket(socket.NETLINK_ROUTE, groups, program=program)


async def watch_rtnetlink(
    name: str,
    groups: int,
    on_change: Callable[[], None],
    *,
    pause_s: float = _PAUSE_S,
    interval_s: float | None = None,
    program: Sequence[Instruction] = _ALL_BUT_PORTS,
) -> None:
    """Call ``on_change`` at the start and after events in the rtnetlink ``groups``. Never returns.

    If the socket or ``on_change`` fails, the error is reported under the task's ``name``. After a
    back-off, a new socket is opened and ``on_change`` is called again, so no change is missed.
    :meth:`EventSocket.watch` and :func:`route_events` describe the other arguments.
    """

    async def watch() -> None:
        with route_events(groups, program) as events:
            await events.watch(on_change, pause_s=pause_s, interval_s=interval_s, at_once=True)

    await keep_running(name, watch)
