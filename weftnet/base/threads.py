"""Blocking calls on worker threads, which keep working when the host cannot start a new thread."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import anyio
import anyio.to_thread

log = logging.getLogger(__name__)


#: CPython raises a plain RuntimeError when it cannot start a thread; only this text identifies it.
_NO_THREAD: Final = ("can't start new thread",)
_RETRY_S: Final = 0.02


def _keep_idle_workers() -> None:
    """Keep anyio from ending its idle workers, which could not be replaced without a process ID.

    anyio has no public setting for this, and a timer that kept a worker busy would wake idle nodes.
    """
    from anyio._backends import _asyncio  # imported late: not every command runs a loop

    _asyncio._threadpool.max_idle_time = None  # type: ignore[assignment]


async def run_in_thread[*Arguments, Result](
    function: Callable[[*Arguments], Result],
    *arguments: *Arguments,
    abandon_on_cancel: bool = False,
    limiter: anyio.CapacityLimiter | None = None,
) -> Result:
    """Call ``function`` as ``anyio.to_thread.run_sync`` does, but wait if no thread can be started.

    anyio starts a thread whenever all its workers are busy. That fails if the host or the cgroup
    has no free process ID. The call then waits until an existing worker is free.
    """
    _keep_idle_workers()
    has_begun = has_waited = False

    def call() -> Result:
        nonlocal has_begun
        has_begun = True
        return function(*arguments)

    while True:
        try:
            return await anyio.to_thread.run_sync(  # noqa: TID251
                call, abandon_on_cancel=abandon_on_cancel, limiter=limiter
            )
        except RuntimeError as err:
            if has_begun or err.args != _NO_THREAD:
                raise
        if not has_waited:
            has_waited = True
            log.warning("no thread can be started; waiting for a busy one")
        await anyio.sleep(_RETRY_S)
