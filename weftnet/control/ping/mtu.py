"""The test of a route's MTU. A size counts only if a ping of that size has gone there and back."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

import anyio

from weftnet.control.ping.frames import SIZE_MIN, Reply

#: A size is too large if so many pings in a row are lost, while nearly as many small ones are not.
_TRIES: Final = 6
#: Sizes in one round of the search.
_STEPS: Final = 12
#: Most ICMP errors that are followed; each narrower link of a route sends one.
_ERRORS_MAX: Final = 8

Send = Callable[[int], Awaitable[Reply | None]]


class Mtu(NamedTuple):
    """The largest size that has ``passed`` with its ``reply``, and a size that is silently lost."""

    passed: int | None = None
    reply: Reply | None = None
    lost: int | None = None


async def measure(send: Send, size: int, *, search: bool) -> Mtu:
    """Try ``size``, and follow ICMP errors as a container would. ``search`` below a black hole."""
    for _ in range(_ERRORS_MAX):
        if (reply := await send(size)) is None:
            replies = await _send_all(send, [size, SIZE_MIN] * _TRIES)
            if (reply := dict(replies).get(size)) is None:
                if len(replies) < _TRIES - 1:
                    break  # all sizes are lost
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
