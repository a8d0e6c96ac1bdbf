"""Independent steps of one round of work, of which a failing one must not hold up the others."""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from typing import Final

import anyio

from weftnet.base.errors import WeftError

#: The steps that run at once: enough to share a flush, few enough for their open files.
_TOGETHER: Final = 64


async def attempt_all(steps: Iterator[Awaitable[object]]) -> None:
    """Await the steps in turn, and then raise the first WeftError that one of them has raised."""
    failures: list[WeftError] = []
    for step in steps:
        try:
            await step
        except WeftError as err:
            failures.append(err)
    if failures:
        raise failures[0]


async def attempt_together(steps: Iterator[Awaitable[object]]) -> None:
    """Work as :func:`attempt_all`, but on many steps at once, so that they share their flushes."""
    failures: list[WeftError] = []

    async def work() -> None:
        try:
            await attempt_all(steps)
        except WeftError as err:
            failures.append(err)

    async with anyio.create_task_group() as tasks:
        for _ in range(_TOGETHER):
            tasks.start_soon(work)
    if failures:
        raise failures[0]
