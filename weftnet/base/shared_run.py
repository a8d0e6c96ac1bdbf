"""Batching of a job, so that one run serves all tasks that wait for it, as in a group commit.

With a plain lock, each task would run the job itself, and the last task would wait for all runs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from weftnet.base.trigger import Notification


class SharedRun[T]:
    """A job that processes the items of all waiting tasks at once. One of those tasks runs it."""

    def __init__(self, job: Callable[[list[T]], Awaitable[object]]) -> None:
        self._job = job
        self._waiting: dict[object, T] = {}
        self._is_running = False
        self._ended = Notification()

    async def join(self, item: T) -> None:
        """Submit ``item``, and return when a run of the job has processed it.

        That run begins after this call, so the caller waits for at most two successful runs. If a
        run fails or is cancelled, only the task that ran it is affected. The other tasks retry.
        """
        key = object()
        self._waiting[key] = item
        try:
            while key in self._waiting:
                await (self._ended.wait() if self._is_running else self._run())
        finally:
            self._waiting.pop(key, None)

    async def _run(self) -> None:
        batch = dict(self._waiting)
        self._is_running = True
        try:
            await self._job(list(batch.values()))
            for key in batch:
                self._waiting.pop(key, None)
        finally:
            self._is_running = False
            self._ended.notify_all()
