"""Counting of ICMP echo replies that arrive after ping has exited.

Once ping has received any reply, it waits for the last reply for only one interval or two round
trips, regardless of ``-W``. On a busy machine a reply may take longer without being lost.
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
    """Return ``result`` plus the missing last replies that ``source`` sends within ``wait_s``.

    ``seen`` is a :func:`listener` that was opened before ping started.
    """
    counted = set(result.sequence_numbers)
    awaited = set(range(max(counted, default=result.sent) + 1, result.sent + 1))
    by_run: defaultdict[int, set[int]] = defaultdict(set)
    late: set[int] = set()
    with anyio.move_on_after(wait_s):
        while late != awaited:
            await anyio.wait_readable(seen)
            try:
                packet, sender = seen.recvfrom(128)
            except BlockingIOError:  # The kernel dropped the packet for its wrong checksum.
                continue
            message = packet[(packet[0] & 15) * 4 :] if seen.family == socket.AF_INET else packet
            if len(message) >= _ECHO.size and sender[0] == source:
                kind, run, number = _ECHO.unpack_from(message)
                if kind == _ECHO_REPLY[seen.family]:
                    by_run[run].add(number)
                    # Another ping may be running. Ours is the one whose ICMP identifier has all the
                    # sequence numbers that ping has counted.
                    runs = [each & awaited for each in by_run.values() if each >= counted]
                    late = min(runs, key=len, default=set())
    numbers = (*result.sequence_numbers, *sorted(late))
    return replace(result, received=result.received + len(late), sequence_numbers=numbers)
