"""Cancellation by signal, so that a lab is torn down cleanly."""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import anyio
import anyio.abc

from weftnet.base.errors import WeftError

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(slots=True, frozen=True)
class Ended[T]:
    """The result of the work, or the number of the signal that ended it."""

    result: T | None
    signal: int = 0


async def until_signal[T](work: Callable[[], Awaitable[T]]) -> Ended[T]:
    """Do the work until it ends or SIGINT, SIGTERM or SIGHUP cancels it.

    A signal takes precedence over an error. Ctrl-C also kills any program that is just being
    started, and the resulting error is only a side effect.

    Raises:
        WeftError: ``work`` raised this error. Any other exception is wrapped in an exception group.
    """
    caught = 0
    failed: WeftError | None = None
    result: T | None = None

    def record(number: int, _: object) -> None:
        nonlocal caught
        caught = caught or number

    async with anyio.create_task_group() as group:

        async def watch(*, task_status: anyio.abc.TaskStatus[None]) -> None:
            with anyio.open_signal_receiver(*_SIGNALS) as signals:
                # Record a signal at once; the receiver sees it only some loop iterations later.
                for each in _SIGNALS:
                    signal.signal(each, record)
                task_status.started()
                await anext(signals)
                group.cancel_scope.cancel()

        await group.start(watch)
        try:
            result = await work()
        except WeftError as err:  # Raise it below, so that the task group does not wrap it.
            failed = err
        group.cancel_scope.cancel()
    if caught:
        return Ended(None, caught)
    if failed is not None:
        raise failed
    return Ended(result)
