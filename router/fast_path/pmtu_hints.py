"""Watches for hints that the MTU of a path has fallen while the kernel forwards its frames.

The router does not send the frames of the fast path, so it gets no EMSGSIZE for them. Long packets
would be lost until the next heartbeat, up to ten seconds later. Two hints come earlier:

- ICMP "fragmentation needed" or ICMPv6 "packet too big", from a router on the path or from this
  host itself.
- A change of the host's IPsec. In tunnel mode the kernel drops long packets without an ICMP error.

A hint may be forged. So the router ignores the MTU in it, and probes the path again instead.

Ref: docs/design/datapath.md#the-fast-path.
"""

from __future__ import annotations

import errno
import logging
import socket
from collections.abc import Callable, Set
from functools import partial
from typing import Final

import anyio

from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.base.readiness import wait_readable
from weftnet.base.threads import run_in_thread
from weftnet.linux import socket_filter
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.xfrm import IPSEC_GROUPS

log = logging.getLogger(__name__)

#: Called after a hint. Its argument has the packed destination addresses that ICMP errors quoted.
OnHint = Callable[[Set[bytes]], None]

_FRAGMENTATION_NEEDED: Final = 0x0304  # ICMP type 3, code 4
_PACKET_TOO_BIG: Final = 2
_PROTOCOLS: Final = {Family.IPV4: socket.IPPROTO_ICMP, Family.IPV6: socket.IPPROTO_ICMPV6}
#: Socket filters that match those errors. An IPv6 raw socket gets messages without the IP header.
_MATCHES: Final = {
    Family.IPV4: (
        *socket_filter.LOAD_HALF_AFTER_IPV4,
        socket_filter.skip(_FRAGMENTATION_NEEDED, other=1),
    ),
    Family.IPV6: (socket_filter.load_byte(0), socket_filter.skip(_PACKET_TOO_BIG, other=1)),
}
#: The position of the quoted packet's destination address in an ICMP error.
_TARGETS: Final = {Family.IPV4: slice(8 + 16, 8 + 20), Family.IPV6: slice(8 + 24, 8 + 40)}
_READ_LEN: Final = 128
_READS_MAX: Final = 512
#: Delay before a hint is handled. The raw socket gets an ICMP error before the kernel has updated
#: its own path MTU.
_DELAY_S: Final = 0.02
#: Pause after each hint. It limits the work that a flood of hints can cause.
_PAUSE_S: Final = 0.5


async def watch(on_hint: OnHint) -> None:
    """Report hints until cancelled. Hints that this process may not receive are left out."""
    async with anyio.create_task_group() as tasks:
        for family in Family:
            tasks.start_soon(_watch_icmp, family, on_hint)
        tasks.start_soon(_watch_ipsec, on_hint)


async def _watch_icmp(family: Family, on_hint: OnHint) -> None:
    while (icmp := _open_icmp(family)) is not None:
        with icmp:
            while (targets := await _next_targets(icmp, family)) is not None:
                on_hint(targets)
                await anyio.sleep(_PAUSE_S)


def _open_icmp(family: Family) -> socket.socket | None:
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    icmp = None
    try:
        icmp = socket.socket(family.af, kind, _PROTOCOLS[family])
        socket_filter.attach(icmp, (*_MATCHES[family], socket_filter.ACCEPT, socket_filter.DROP))
    except OSError as err:
        if icmp is not None:
            icmp.close()
        if err.errno != errno.EAFNOSUPPORT:
            log.info(
                "cannot watch ICMP; only heartbeats detect a lower MTU", extra=kv(err=str(err))
            )
        return None
    return icmp


async def _next_targets(icmp: socket.socket, family: Family) -> set[bytes] | None:
    """Wait for ICMP errors and return the destinations that they quote.

    Returns None if the socket must be opened again.
    """
    await wait_readable(icmp.fileno())
    await anyio.sleep(_DELAY_S)
    targets = set()
    for _ in range(_READS_MAX):
        try:
            packet = icmp.recv(_READ_LEN)
        except BlockingIOError:
            break
        except OSError:  # For example after `ss -K`. The socket would receive nothing any more.
            return None
        message = packet[4 * (packet[0] & 0xF) :] if family is Family.IPV4 else packet
        targets.add(message[_TARGETS[family]])
    return targets


async def _watch_ipsec(on_hint: OnHint) -> None:
    try:
        # Open the socket in a thread, since the kernel may have to load a module first.
        events = await run_in_thread(EventSocket, socket.NETLINK_XFRM, IPSEC_GROUPS)
    except OSError as err:
        log.debug("IPsec not watched", extra=kv(err=str(err)))
        return
    with events:
        await events.watch(partial(on_hint, frozenset()), pause_s=_PAUSE_S)
