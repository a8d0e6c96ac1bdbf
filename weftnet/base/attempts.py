"""Functions that run independent steps, so that one failing step does not prevent the others."""

from __future__ import annotations

from collections.abc import Awaitable, Iterator
from typing import Final

import anyio

from weftnet.base.errors import WeftError

#: The number of steps that run concurrently. It is large enough for many steps to share one flush
#: to disk, and small enough not to exhaust the file descriptors.
_CONCURRENT_STEPS: Final = 64


async def attempt_all(steps: Iterator[Awaitable[object]]) -> None:
    """Await all steps one after the other; then raise the first WeftError that a step raised."""
    failures: list[WeftError] = []
    for step in steps:
        try:
            await step
        except WeftError as err:
            failures.append(err)
    if failures:
        raise failures[0]


async def attempt_together(steps: Iterator[Awaitable[object]]) -> None:
    """Act like :func:`attempt_all`, but run steps concurrently, so that they share disk flushes."""
    failures: list[WeftError] = []

    async def work() -> None:
        try:
            await attempt_all(steps)
        except WeftError as err:
            failures.append(err)

    async with anyio.create_task_group() as tasks:
        for _ in range(_CONCURRENT_STEPS):
            tasks.start_soon(work)
    if failures:
        raise failures[0]
