"""Detection of a disk that does not answer.

A broken disk, or a storage network that cannot be reached, often reports no error: the call never
returns, and nothing can interrupt it. Meanwhile it holds the lock of the file. So one caller waits
until the disk answers again. All others get an error after some seconds, which says what they would
wait for.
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

#: The time after which a disk counts as not answering; a busy disk answers sooner.
PATIENCE_S: Final = 5.0
_STEP_S: Final = 0.5


class DiskHangsError(Exception):
    """A disk that does not answer; the text says for how long."""


class DiskWatch:
    """The lock of a file, with a measure of its disk. Methods may be called from any thread."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._since_s: float | None = None
        self._logged = False

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Hold the lock of the file.

        Raises:
            DiskHangsError: another caller waits for the disk.
        """
        while not self._lock.acquire(timeout=_STEP_S):
            if (trouble := self.trouble()) is not None:
                raise DiskHangsError(trouble)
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
                log.warning("disk answers again", extra=kv(file=str(self._path), took_s=took_s))

    def trouble(self) -> str | None:
        """Return the reason why callers have to wait for the file; None if the disk answers."""
        since_s = self._since_s
        if since_s is None or (waited_s := time.monotonic() - since_s) < PATIENCE_S:
            return None
        if not self._logged:
            self._logged = True
            log.error("disk does not answer", extra=kv(file=str(self._path)))
        return f"the disk has not answered for {waited_s:.0f} s"


@contextmanager
def told_when_slow(path: Path) -> Iterator[None]:
    """Log an error if opening a file takes long; no other message would tell the reason."""
    fields = kv(file=str(path))
    timer = threading.Timer(PATIENCE_S, log.error, ("disk does not answer",), {"extra": fields})
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
