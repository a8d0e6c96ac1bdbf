"""Hints that a path MTU has dropped while the kernel forwards the path's frames.

The router sends none of these frames, so it gets no EMSGSIZE. Long packets would be lost until the
next heartbeat, up to ten seconds later. There are two earlier hints:

- ICMP "fragmentation needed", from a router on the path or from this host itself.
- A change of IPsec. In tunnel mode the kernel drops long packets without ICMP.

A hint may be forged. So the router takes no size from it, but re-probes the path.

Ref: docs/design/datapath.md#the-fast-path.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Set
from typing import Final

import anyio
import anyio.to_thread

from weftnet.base.log import kv
from weftnet.base.readiness import wait_readable
from weftnet.linux import socket_filter
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.xfrm import IPSEC_GROUPS, NETLINK_XFRM

log = logging.getLogger(__name__)

#: Called after a hint, with the packed addresses for which ICMP says that a packet was too long.
OnHint = Callable[[Set[bytes]], None]

#: ICMP type 3 and code 4.
_FRAGMENTATION_NEEDED: Final = 0x0304
_FILTER: Final = (
    *socket_filter.LOAD_HALF_AFTER_IPV4,
    socket_filter.skip(_FRAGMENTATION_NEEDED, other=1),
    socket_filter.ACCEPT,
    socket_filter.DROP,
)
#: Offset of the quoted packet's destination in an ICMP error.
_TARGET_AT: Final = 8 + 16
_READ_LEN: Final = 128
_READS_MAX: Final = 512
#: The socket gets an ICMP message before the kernel has changed its own path MTU.
_DELAY_S: Final = 0.02
#: Limits the work that a flood of hints causes.
_PAUSE_S: Final = 0.5


async def watch(on_hint: OnHint) -> None:
    """Report hints until cancelled, as far as this process is permitted to receive them."""
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_watch_icmp, on_hint)
        tasks.start_soon(_watch_ipsec, on_hint)


async def _watch_icmp(on_hint: OnHint) -> None:
    while (icmp := _open_icmp()) is not None:
        with icmp:
            while (targets := await _next_targets(icmp)) is not None:
                on_hint(targets)
                await anyio.sleep(_PAUSE_S)


def _open_icmp() -> socket.socket | None:
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    icmp = None
    try:
        icmp = socket.socket(socket.AF_INET, kind, socket.IPPROTO_ICMP)
        socket_filter.attach(icmp, _FILTER)
    except OSError as err:
        if icmp is not None:
            icmp.close()
        log.info("cannot watch ICMP; only heartbeats detect a lower MTU", extra=kv(err=str(err)))
        return None
    return icmp


async def _next_targets(icmp: socket.socket) -> set[bytes] | None:
    """Wait for messages and return their targets; None if the socket has to be opened again."""
    await wait_readable(icmp.fileno())
    await anyio.sleep(_DELAY_S)
    targets = set()
    for _ in range(_READS_MAX):
        try:
            packet = icmp.recv(_READ_LEN)
        except BlockingIOError:
            break
        except OSError:  # after `ss -K` the socket receives nothing
            return None
        at = 4 * (packet[0] & 0xF) + _TARGET_AT
        targets.add(packet[at : at + 4])
    return targets


async def _watch_ipsec(on_hint: OnHint) -> None:
    try:
        # in a thread, since the kernel may load a module first
        events = await anyio.to_thread.run_sync(EventSocket, NETLINK_XFRM, IPSEC_GROUPS)
    except OSError as err:
        log.debug("IPsec not watched", extra=kv(err=str(err)))
        return
    with events:
        while True:
            await wait_readable(events.fileno())
            events.take(length=1)  # the rest may have a key
            on_hint(frozenset())
            await anyio.sleep(_PAUSE_S)
