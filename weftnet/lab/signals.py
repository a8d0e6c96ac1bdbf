"""Cancellation by signal, so that a lab is torn down cleanly."""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

import anyio
import anyio.abc

from weftnet.base.errors import WeftError

T = TypeVar("T")

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(slots=True, frozen=True)
class Ended(Generic[T]):
    """The result of the work, or the number of the signal that ended it."""

    result: T | None
    signal: int = 0


async def until_signal(work: Callable[[], Awaitable[T]]) -> Ended[T]:
    """Do the work until it ends or SIGINT, SIGTERM or SIGHUP cancels it.

    A signal takes precedence over an error: Ctrl-C also ends a program that is just being started.

    Raises:
        WeftError: the work raised it. Any other exception comes in a group.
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
                for each in _SIGNALS:  # the receiver gets a signal some turns of the loop later
                    signal.signal(each, record)
                task_status.started()
                await anext(signals)
                group.cancel_scope.cancel()

        await group.start(watch)
        try:
            result = await work()
        except WeftError as err:  # raised below, outside the group that would wrap it
            failed = err
        group.cancel_scope.cancel()
    if caught:
        return Ended(None, caught)
    if failed is not None:
        raise failed
    return Ended(result)
