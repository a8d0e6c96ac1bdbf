"""Echo replies that arrive after ping has ended.

Once ping has a reply, it waits for the last one only an interval or two round trips, whatever
``-W`` says. On a busy machine a reply may take longer than that without being lost.
"""

from __future__ import annotations

import socket
import struct
from collections import defaultdict
from dataclasses import replace
from typing import Final

import anyio

from weftnet.lab.measure import PingResult

#: Type, code, checksum, identifier and sequence number.
_ECHO: Final = struct.Struct("!BxxxHH")
_ECHO_REPLY: Final = {socket.AF_INET: 0, socket.AF_INET6: 129}


def listener(*, ipv6: bool) -> socket.socket:
    """Open a socket that sees all ICMP messages for the calling thread's namespace."""
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    if ipv6:
        return socket.socket(socket.AF_INET6, kind, socket.IPPROTO_ICMPV6)
    return socket.socket(socket.AF_INET, kind, socket.IPPROTO_ICMP)


async def with_late_replies(
    result: PingResult, seen: socket.socket, source: str, wait_s: float
) -> PingResult:
    """Add the replies of ``source`` to the last requests, as far as they come within ``wait_s``."""
    counted = set(result.sequence_numbers)
    awaited = set(range(max(counted, default=result.sent) + 1, result.sent + 1))
    by_run: defaultdict[int, set[int]] = defaultdict(set)
    late: set[int] = set()
    with anyio.move_on_after(wait_s):
        while late != awaited:
            await anyio.wait_readable(seen)
            try:
                packet, sender = seen.recvfrom(128)
            except BlockingIOError:  # its checksum was wrong
                continue
            message = packet[(packet[0] & 15) * 4 :] if seen.family == socket.AF_INET else packet
            if len(message) >= _ECHO.size and sender[0] == source:
                kind, run, number = _ECHO.unpack_from(message)
                if kind == _ECHO_REPLY[seen.family]:
                    by_run[run].add(number)
                    # another ping may run at the same time; ours has all that was counted
                    runs = [each & awaited for each in by_run.values() if each >= counted]
                    late = min(runs, key=len, default=set())
    numbers = (*result.sequence_numbers, *sorted(late))
    return replace(result, received=result.received + len(late), sequence_numbers=numbers)
