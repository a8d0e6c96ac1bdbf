"""Background tasks that survive their errors: a failure is retried, and never ends the process.

A :class:`Reconciler` runs rounds of work that compare a desired state with the real one.
:func:`keep_running` restarts a task that runs until it is cancelled, such as a reader of events.
Both log the first failure and the recovery, and back off in between.

:func:`failing_tasks` lists the failing tasks for the status warning ``task-failing``. It leaves out
two kinds of errors, which have warnings of their own. The first kind are the errors that a
reconciler's owner passes as ``expected``; the owner reads ``last_error`` and reports them itself.
The second kind are failed writes of the state store.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import anyio

from weftnet.base.backoff import Backoff
from weftnet.base.errors import WeftError, first_error
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger

log = logging.getLogger(__name__)

Work = Callable[[], Awaitable[object]]
#: The initial and the maximum delay before a failed task is retried.
RETRY_S: Final = (1.0, 30.0)
#: Time for which a restarted task must run without an error to count as recovered.
_STEADY_S: Final = 10.0

_unreported: Final[dict[_Failures, None]] = {}


def failing_tasks() -> dict[str, str]:
    """Return the last error of each failing task that its owner does not report, by task name."""
    return {each.name: each.last_error for each in _unreported}


class _Failures:
    """The record of one task's consecutive failures."""

    def __init__(
        self, name: str, retry_s: tuple[float, float], expected: tuple[type[Exception], ...]
    ) -> None:
        self.name = name
        self.last_error = ""
        self._backoff = Backoff(*retry_s)
        self._expected = expected

    def add(self, raised: Exception) -> float:
        """Record a failure, and return the seconds to wait before the next attempt."""
        err = first_error(raised)
        is_bug = not isinstance(err, (WeftError, OSError, *self._expected))
        text = f"{type(err).__name__}: {err}" if is_bug else str(err) or type(err).__name__
        if text != self.last_error:
            fields = kv(task=self.name, err=text)
            log.warning("task failed; retrying", extra=fields, exc_info=raised if is_bug else None)
        self.last_error = text
        if isinstance(err, self._expected) or (isinstance(err, WeftError) and err.has_warning):
            self.withdraw()
        else:
            _unreported[self] = None
        return self._backoff.next_delay()

    def clear(self) -> None:
        """Record a success."""
        if self.last_error:
            log.info("task recovered", extra=kv(task=self.name))
            self.last_error = ""
            self._backoff.reset()
            self.withdraw()

    def withdraw(self) -> None:
        """Take the task off the list of :func:`failing_tasks`."""
        _unreported.pop(self, None)


class Reconciler:
    """A loop that calls ``work`` on request, at intervals, and again after each failure.

    ``name`` says what the work does, as in "store the member list". Each call is a *round*.

    ``interval_s`` is the maximum time between two rounds. If it is a function, it is called after
    each round. If it is None, only a request starts a round. ``debounce_s`` delays a requested
    round, so that further requests share that round. ``pause_s`` is the minimum time from the end
    of a successful round to the start of the next.
    """

    def __init__(
        self,
        name: str,
        work: Work,
        *,
        interval_s: float | Callable[[], float | None] | None = None,
        debounce_s: float = 0.0,
        pause_s: float = 0.0,
        retry_s: tuple[float, float] = RETRY_S,
        expected: tuple[type[Exception], ...] = (),
    ) -> None:
        self._work = work
        self._interval_s = interval_s
        self._debounce_s = debounce_s
        self._pause_s = pause_s
        self._first_retry_s = retry_s[0]
        self._failures = _Failures(name, retry_s, expected)
        self._trigger = Trigger()

    @property
    def last_error(self) -> str:
        """The error of the last round; "" if that round succeeded."""
        return self._failures.last_error

    def request(self) -> None:
        """Request a round. A request made during a round or before :meth:`run` is not lost."""
        self._trigger.set()

    async def run(self, *, at_once: bool = False) -> None:
        """Run rounds until cancelled.

        The first round waits for a request or for the interval, unless ``at_once`` is set.
        """
        try:
            if at_once:
                self._trigger.clear()
            else:
                await self._until_due()
            while True:
                try:
                    await self._work()
                except Exception as err:  # noqa: BLE001  a failure must not end the process
                    await self._back_off(self._failures.add(err))
                else:
                    self._failures.clear()
                    if self._pause_s:
                        await anyio.sleep(self._pause_s)
                    await self._until_due()
        finally:
            self._failures.withdraw()

    async def _until_due(self) -> None:
        interval_s = self._interval_s() if callable(self._interval_s) else self._interval_s
        await self._trigger.wait(interval_s, debounce_s=self._debounce_s)

    async def _back_off(self, delay_s: float) -> None:
        """Wait ``delay_s`` before a retry.

        A request may mean that the cause is gone, so it cuts the wait to the initial retry delay.
        """
        await anyio.sleep(self._first_retry_s)
        await self._trigger.wait(delay_s - self._first_retry_s)


async def keep_running(name: str, task: Work, *, retry_s: tuple[float, float] = RETRY_S) -> None:
    """Run ``task`` until it returns or is cancelled, and start it again after each failure."""
    failures = _Failures(name, retry_s, ())

    async def clear_when_steady() -> None:
        await anyio.sleep(_STEADY_S)
        failures.clear()

    try:
        while True:
            try:
                async with anyio.create_task_group() as tasks:
                    if failures.last_error:
                        tasks.start_soon(clear_when_steady)
                    await task()
                    tasks.cancel_scope.cancel()
            except Exception as err:  # noqa: BLE001  a failure must not end the process
                await anyio.sleep(failures.add(err))
            else:
                return
    finally:
        failures.withdraw()
