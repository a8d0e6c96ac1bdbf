"""Measures how long access to the state file takes, so that a slow or hung disk is reported."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from weftnet.base.log import kv

log = logging.getLogger(__name__)

#: The time after which a disk counts as stalled; a disk that is only busy responds sooner.
STALL_S: Final = 5.0
#: The interval at which a caller that waits for the file checks whether the disk has stalled.
POLL_S: Final = 0.5


class DiskStalledError(Exception):
    """A disk that does not respond; the text says for how long."""


class DiskWatch:
    """A lock for one file that also times each holder. Methods may be called from any thread.

    A broken disk or an unreachable storage network often reports no error. The system call never
    returns and cannot be interrupted, so its caller keeps the lock until the disk responds again.
    After ``STALL_S``, all other callers get an error that names the cause.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = threading.Lock()
        self._since_s: float | None = None
        self._logged = False
        self._waited_s = 0.0

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock of the file.

        Raises:
            DiskStalledError: another caller is blocked on the disk.
        """
        while (reason := self.stall_reason()) is None and not self._lock.acquire(timeout=POLL_S):
            pass
        if reason is not None:
            raise DiskStalledError(reason)
        self.note_progress()
        try:
            yield
        finally:
            took_s = self._pending_s()
            self._since_s = None
            self._waited_s += took_s
            if self._logged:
                self._logged = False
                fields = kv(file=str(self.path), took_s=round(took_s, 1))
                log.warning("disk responds again", extra=fields)
            self._lock.release()

    def note_progress(self) -> None:
        """Restart the stall timer. The caller must hold the lock.

        This keeps a long series of statements on a busy CPU from counting as a stalled disk.
        """
        self._since_s = time.monotonic()

    def waited_s(self) -> float:
        """Return the total time that callers have spent holding the lock, mostly on disk I/O."""
        return self._waited_s + self._pending_s()

    def _pending_s(self) -> float:
        since_s = self._since_s
        return 0.0 if since_s is None else time.monotonic() - since_s

    def stall_reason(self) -> str | None:
        """Return a text that says how long the disk has been stalled, or None if it responds."""
        if (waited_s := self._pending_s()) < STALL_S:
            return None
        if not self._logged:
            self._logged = True
            log.error("disk not responding", extra=kv(file=str(self.path)))
        return f"the disk has not responded for {waited_s:.0f} s"


@contextmanager
def log_if_slow(path: Path) -> Iterator[None]:
    """Log an error if opening a file takes long; no other message would show the cause."""
    fields = kv(file=str(path))
    timer = threading.Timer(STALL_S, log.error, ("disk not responding",), {"extra": fields})
    timer.daemon = True
    with suppress(RuntimeError):  # the host can start no thread
        timer.start()
    try:
        yield
    finally:
        timer.cancel()
