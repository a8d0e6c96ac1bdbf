"""Detection of a stalled disk.

A broken disk or an unreachable storage network often reports no error: the system call never
returns, cannot be interrupted, and its caller keeps the file's lock. That caller waits until the
disk responds again. All others get an error after a few seconds, which names the cause.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from weftnet.base.log import kv

log = logging.getLogger(__name__)

#: The time after which a disk counts as stalled; a disk that is only busy responds sooner.
STALL_S: Final = 5.0
_STEP_S: Final = 0.5


class DiskStalledError(Exception):
    """A disk that does not respond; the text says for how long."""


class DiskWatch:
    """The lock of a file, with a timer for its disk. Methods may be called from any thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._since_s: float | None = None
        self._logged = False

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock of the file.

        Raises:
            DiskStalledError: another caller is blocked on the disk.
        """
        while not self._lock.acquire(timeout=_STEP_S):
            if (reason := self.stall_reason()) is not None:
                raise DiskStalledError(reason)
        try:
            with self.timed():
                yield
        finally:
            self._lock.release()

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Measure how long the disk takes."""
        self._since_s = begun_s = time.monotonic()
        try:
            yield
        finally:
            self._since_s = None
            if self._logged:
                self._logged = False
                took_s = round(time.monotonic() - begun_s, 1)
                log.warning("disk responds again", extra=kv(file=str(self._path), took_s=took_s))

    def stall_reason(self) -> str | None:
        """Return why callers have to wait for the file; None if the disk responds."""
        since_s = self._since_s
        if since_s is None or (waited_s := time.monotonic() - since_s) < STALL_S:
            return None
        if not self._logged:
            self._logged = True
            log.error("disk not responding", extra=kv(file=str(self._path)))
        return f"the disk has not responded for {waited_s:.0f} s"


@contextmanager
def log_if_slow(path: Path) -> Iterator[None]:
    """Log an error if opening a file takes long; no other message would show the cause."""
    fields = kv(file=str(path))
    timer = threading.Timer(STALL_S, log.error, ("disk not responding",), {"extra": fields})
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
