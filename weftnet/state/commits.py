"""Group commit for the state file: all queued changes share one transaction and one disk flush.

The queue has no thread of its own. A caller that finds no transaction in progress commits all
queued changes, and the other callers wait for the outcome. Of the async tasks that wait, only one
occupies a thread.

- Changes are stored in the order of their arrival.
- A batch that fails is split in half and retried, until each change has its own outcome.
- A change can be withdrawn until a transaction takes it. After that, the caller learns the outcome
  even if the caller is cancelled, so its state in memory always matches the file.
"""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable, Sequence

import anyio
import anyio.lowlevel

from weftnet.base.errors import WriteError
from weftnet.base.threads import run_in_thread
from weftnet.state.disk import POLL_S

#: Executes the statements of one change. It may run in any thread and more than once, so it must
#: have no other effect, and must not call the store.
Write = Callable[[sqlite3.Connection], object]


class Change:
    """One queued change. Once ``is_done`` is true, it has been stored or has an ``error``."""

    __slots__ = ("error", "is_done", "is_prerequisite", "write")

    def __init__(self, write: Write, *, is_prerequisite: bool) -> None:
        self.write = write
        self.is_prerequisite = is_prerequisite
        self.is_done = False
        self.error: Exception | None = None

    def end(self, error: Exception | None) -> None:
        """Set the outcome."""
        self.error, self.is_done = error, True


class CommitQueue:
    """The queue of changes for one file, usable from any thread and from one event loop's tasks.

    ``transact`` makes a list of writes durable, or raises and changes nothing. ``stall_error``
    returns an error while the disk does not respond. Changes that are still queued then fail with
    that error.
    """

    def __init__(
        self,
        transact: Callable[[Sequence[Write]], None],
        stall_error: Callable[[], Exception | None],
    ) -> None:
        self._transact = transact
        self._stall_error = stall_error
        #: Guards ``_waiting`` and ``_is_committing``, and is notified at the end of a commit.
        self._condition = threading.Condition()
        self._waiting: dict[Change, None] = {}
        self._is_committing = False
        #: Not None while a task runs :meth:`_await_outcome` in a thread. The event is set when that
        #: call returns.
        self._task_returned: anyio.Event | None = None

    def write(self, write: Write) -> None:
        """Store a change; block until it is durable. Raises what ``transact`` raises for it."""
        change = self._add(write, is_prerequisite=False)
        self._await_outcome(change)
        if change.error is not None:
            raise change.error

    async def commit(self, write: Write) -> None:
        """Store a change as :meth:`write` does; a cancellation withdraws it if that is possible."""
        await anyio.lowlevel.checkpoint_if_cancelled()
        await self.finish(self._add(write, is_prerequisite=False))

    def prepare(self, write: Write) -> Change:
        """Queue a change for the next transaction, without starting a transaction.

        Until :meth:`finish` or :meth:`withdraw` is called, the change is a prerequisite: while the
        disk refuses it, no later change is stored. A caller can thus store two changes in order
        with a single flush.
        """
        return self._add(write, is_prerequisite=True)

    async def finish(self, change: Change) -> None:
        """Wait until a prepared change is durable. Errors and cancellation are as in commit()."""
        change.is_prerequisite = False
        try:
            while not change.is_done:
                await self._advance(change)
        except anyio.get_cancelled_exc_class():
            if await self.withdraw(change):
                raise
            # The change is stored, so return normally. The caller's next await is cancelled again.
        if change.error is not None:
            raise change.error

    async def withdraw(self, change: Change) -> bool:
        """Withdraw a change. Return False if it has already been stored.

        If a running transaction contains the change, wait for that transaction to end.
        """
        change.is_prerequisite = False
        self._end_if_waiting(change, WriteError("the change was withdrawn"))
        with anyio.CancelScope(shield=True):
            while not change.is_done:
                await self._advance(change)
        return change.error is not None

    def _add(self, write: Write, *, is_prerequisite: bool) -> Change:
        change = Change(write, is_prerequisite=is_prerequisite)
        with self._condition:
            self._waiting[change] = None
        return change

    def _end_if_waiting(self, change: Change, error: Exception | None) -> None:
        """Fail a change with ``error`` if it is still queued. Do nothing if ``error`` is None."""
        with self._condition:
            if error is not None and change in self._waiting:
                del self._waiting[change]
                change.end(error)

    async def _advance(self, change: Change) -> None:
        """Wait in a thread for the outcome of ``change``.

        If another task already has such a thread, wait for that task instead, for at most
        ``POLL_S``. The caller repeats the call until the change is done.
        """
        if self._task_returned is not None:
            with anyio.move_on_after(POLL_S):
                await self._task_returned.wait()
            self._end_if_waiting(change, self._stall_error())
            return
        returned = self._task_returned = anyio.Event()
        try:
            # Use a separate limiter, because other work, such as name lookups, may occupy all
            # threads of the default pool.
            await run_in_thread(self._await_outcome, change, limiter=anyio.CapacityLimiter(1))
        finally:
            self._task_returned = None
            returned.set()

    def _await_outcome(self, change: Change) -> None:
        """Block until ``change`` is done. Commit the queue unless another thread is committing."""
        while True:
            with self._condition:
                while self._is_committing and not change.is_done:
                    self._condition.wait(POLL_S)
                    self._end_if_waiting(change, self._stall_error())
                if change.is_done:
                    return
                batch, self._waiting, self._is_committing = list(self._waiting), {}, True
            try:
                self._store(batch)
            finally:
                with self._condition:
                    left = (each for each in batch if not each.is_done)
                    self._waiting = dict.fromkeys(left) | self._waiting
                    self._is_committing = False
                    self._condition.notify_all()

    def _store(self, batch: list[Change]) -> None:
        """Store a batch, and set the outcome of each change.

        A prerequisite that the disk refuses gets no outcome, so it stays queued. The ordinary
        changes after it fail with the same error.
        """
        parts = [batch]
        while parts:
            part = parts.pop()
            error = self._attempt(part)
            if error is not None and len(part) > 1:
                parts += part[len(part) // 2 :], part[: len(part) // 2]
            elif part[0].is_prerequisite and _is_disk_error(error):
                for change in batch:
                    if not (change.is_done or change.is_prerequisite):
                        change.end(error)
                return
            else:
                for change in part:
                    change.end(error)

    def _attempt(self, part: list[Change]) -> Exception | None:
        try:
            self._transact([change.write for change in part])
        except Exception as err:  # noqa: BLE001  it is raised in the caller whose change has failed
            return err
        return None


def _is_disk_error(error: Exception | None) -> bool:
    """Return whether a change failed because of the disk, and not because of its own content."""
    is_content_error = isinstance(
        error and error.__cause__, sqlite3.IntegrityError | sqlite3.DataError
    )
    return isinstance(error, WriteError) and not is_content_error
