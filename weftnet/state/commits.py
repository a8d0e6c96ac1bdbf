"""Group commit: all changes that wait for the state file share its next transaction, and its flush.

The queue has no thread of its own. A caller that finds no transaction in progress commits every
change that waits, and the other callers wait for the outcome; tasks do so without a thread.

- Changes are stored in the order of their arrival.
- A transaction that fails is repeated in halves, so each change gets its own outcome.
- A change can be withdrawn until a transaction takes it. After that, its caller learns the outcome
  even if it is cancelled, so what it keeps in memory always matches the file.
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
    """One change on its way to the disk; once it ``is_done``, it is stored or has an ``error``."""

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
    """The changes that wait for one file. Any thread may call, and the tasks of one event loop.

    ``transact`` makes some writes durable, or raises and changes nothing. ``stall_error`` returns
    an error while the disk does not respond, which ends the changes that no transaction has taken.
    """

    def __init__(
        self,
        transact: Callable[[Sequence[Write]], None],
        stall_error: Callable[[], Exception | None],
    ) -> None:
        self._transact = transact
        self._stall_error = stall_error
        #: Guards the next two, and is notified at the end of a commit.
        self._turn = threading.Condition()
        self._waiting: dict[Change, None] = {}
        self._is_committing = False
        #: Exists while a task has a thread in :meth:`_await_outcome`, and is set when that returns.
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
        """Queue a change for the next transaction, but begin none.

        Until :meth:`finish` or :meth:`withdraw` it is a prerequisite: while the disk refuses it, no
        later change is stored. So two changes can be stored in order, with a single flush.
        """
        return self._add(write, is_prerequisite=True)

    async def finish(self, change: Change) -> None:
        """Wait until a prepared change is durable; otherwise as :meth:`commit`."""
        change.is_prerequisite = False
        try:
            while not change.is_done:
                await self._advance(change)
        except anyio.get_cancelled_exc_class():
            if await self.withdraw(change):
                raise
            # the change is stored; the cancellation comes again at the caller's next wait
        if change.error is not None:
            raise change.error

    async def withdraw(self, change: Change) -> bool:
        """Take a change back; return False if it is stored. Waits for a transaction that has it."""
        change.is_prerequisite = False
        self._end_if_waiting(change, WriteError("the change was withdrawn"))
        with anyio.CancelScope(shield=True):
            while not change.is_done:
                await self._advance(change)
        return change.error is not None

    def _add(self, write: Write, *, is_prerequisite: bool) -> Change:
        change = Change(write, is_prerequisite=is_prerequisite)
        with self._turn:
            self._waiting[change] = None
        return change

    def _end_if_waiting(self, change: Change, error: Exception | None) -> None:
        """Fail a change if there is an error, unless a transaction has taken the change."""
        with self._turn:
            if error is not None and change in self._waiting:
                del self._waiting[change]
                change.end(error)

    async def _advance(self, change: Change) -> None:
        """Wait for a change in a thread, or for a while for the task that has such a thread."""
        if self._task_returned is not None:
            with anyio.move_on_after(POLL_S):
                await self._task_returned.wait()
            self._end_if_waiting(change, self._stall_error())
            return
        returned = self._task_returned = anyio.Event()
        try:
            # the default threads may all be busy, for example with name lookups
            await run_in_thread(self._await_outcome, change, limiter=anyio.CapacityLimiter(1))
        finally:
            self._task_returned = None
            returned.set()

    def _await_outcome(self, change: Change) -> None:
        """Block until a change is done; commit all that wait unless another thread does."""
        while True:
            with self._turn:
                while self._is_committing and not change.is_done:
                    self._turn.wait(POLL_S)
                    self._end_if_waiting(change, self._stall_error())
                if change.is_done:
                    return
                batch, self._waiting, self._is_committing = list(self._waiting), {}, True
            try:
                self._store(batch)
            finally:
                with self._turn:
                    left = (each for each in batch if not each.is_done)
                    self._waiting = dict.fromkeys(left) | self._waiting
                    self._is_committing = False
                    self._turn.notify_all()

    def _store(self, batch: list[Change]) -> None:
        """End all changes of a batch, except for prerequisites that the disk refuses."""
        parts = [batch]
        while parts:
            part = parts.pop()
            error = self._attempt(part)
            if error is not None and len(part) > 1:
                parts += part[len(part) // 2 :], part[: len(part) // 2]
            elif part[0].is_prerequisite and _is_of_disk(error):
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


def _is_of_disk(error: Exception | None) -> bool:
    """Return whether a change has failed by the state of the disk, and not by its own content."""
    is_of_content = isinstance(
        error and error.__cause__, sqlite3.IntegrityError | sqlite3.DataError
    )
    return isinstance(error, WriteError) and not is_of_content
