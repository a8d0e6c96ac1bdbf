"""Measures the MTU of the route to a peer for ``weft ping``.

A size counts as passed only if a ping of that size has travelled to the peer and back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

import anyio

from weftnet.control.ping.frames import SIZE_MIN, Reply

#: Number of full-size pings, and of small pings, that are sent to confirm a loss. A size is too
#: large if all its pings are lost, while at most one of the small pings is lost.
_TRIES: Final = 6
#: Number of steps into which one round of the search divides the remaining range of sizes.
_STEPS: Final = 12
#: Maximum number of ICMP errors that lower the size. Each narrower link of a route sends one.
_ERRORS_MAX: Final = 8

Send = Callable[[int], Awaitable[Reply | None]]


class Mtu(NamedTuple):
    """The result of a measurement.

    ``passed`` is the largest size that got a reply, and ``reply`` is that reply. ``lost`` is a size
    that was dropped without an ICMP error.
    """

    passed: int | None = None
    reply: Reply | None = None
    lost: int | None = None


async def measure(send: Send, size: int, *, search: bool) -> Mtu:
    """Try ``size``, and lower it after each ICMP error, as a container would.

    If a size is lost without an ICMP error, and ``search`` is true, search for the largest size
    that passes.
    """
    for _ in range(_ERRORS_MAX):
        if (reply := await send(size)) is None:
            replies = await _send_all(send, [size, SIZE_MIN] * _TRIES)
            if (reply := dict(replies).get(size)) is None:
                if len(replies) < _TRIES - 1:
                    break  # Small pings are lost too, so the size is not the cause.
                return Mtu(await _search(send, size) if search else None, lost=size)
        if reply.mtu is None:
            return Mtu(size, reply)
        if not SIZE_MIN <= reply.mtu < size:
            break
        size = reply.mtu
    return Mtu()


async def _search(send: Send, lost: int) -> int:
    passed = SIZE_MIN
    while lost - passed > 1:
        step = -((passed - lost) // _STEPS)
        sizes = range(passed + step, lost, step)
        replies = await _send_all(send, [*sizes, *sizes])
        passed = max((size for size, reply in replies if reply.mtu is None), default=passed)
        lost = min(lost, passed + step)
    return passed


async def _send_all(send: Send, sizes: Iterable[int]) -> list[tuple[int, Reply]]:
    replies = []

    async def one(size: int) -> None:
        if (reply := await send(size)) is not None:
            replies.append((size, reply))

    async with anyio.create_task_group() as tasks:
        for size in sizes:
            tasks.start_soon(one, size)
    return replies
