"""A replacement for standard error that keeps a node's processes from blocking on their log.

The reader of a node's log may stop: a log driver whose server is down, a terminal after Ctrl-S, a
hanging disk. Log lines, messages and tracebacks therefore all go into one bounded queue, and a
thread writes them. Lines that do not fit in the queue, or whose write fails, are dropped and
counted.

As long as the reader keeps up, a caller waits briefly until its line is written. Even the last
lines of a killed process therefore reach the log. An event also appears in the log before the node
reports it elsewhere.
"""

from __future__ import annotations

import atexit
import io
import logging
import os
import select
import signal
import sys
import threading
import time
from collections import deque
from typing import TYPE_CHECKING, Final

from weftnet.base.log import kv

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

log = logging.getLogger(__name__)

QUEUE_BYTES: Final = 1 << 20
#: The task name under which a node's status reports that the log cannot be written.
LOG_TASK: Final = "write its log"
#: Duration after which a write counts as stalled. An exiting process does not wait for it.
_STALL_S: Final = 2.0
#: Maximum time for which a caller waits until its line is written.
_WAIT_MAX_S: Final = 0.2
#: Maximum fraction of the elapsed time that all those waits together may take.
_WAIT_SHARE: Final = 0.05


class QueuedWriter(io.RawIOBase):
    """A stream that queues what is written to it. A thread in :meth:`run` empties the queue."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._changed = threading.Condition()
        #: The first text stays in the queue while it is being written.
        self._texts: deque[bytes] = deque()
        self._queued_bytes = 0
        self._dropped_lines = 0
        self._writing_since_s: float | None = None
        self._error = ""
        self._may_wait_s, self._waited_at = _WAIT_MAX_S, 0.0

    def fileno(self) -> int:
        """Return the descriptor that the queue is written to."""
        return self._fd

    def writable(self) -> bool:
        """Return True."""
        return True

    def write(self, data: ReadableBuffer, /) -> int:
        """Queue a text, or drop it if the queue is full."""
        text = bytes(data)
        with self._changed:
            if self._queued_bytes + len(text) > QUEUE_BYTES:
                self._dropped_lines += text.count(b"\n")
            else:
                self._texts.append(text)
                self._queued_bytes += len(text)
                self._changed.notify_all()
                if len(self._texts) == 1:
                    self._wait_briefly()
        return len(text)

    def _wait_briefly(self) -> None:
        begun_s = time.monotonic()
        earned_s = _WAIT_SHARE * (begun_s - self._waited_at)
        limit_s = min(self._may_wait_s + earned_s, _WAIT_MAX_S)
        self._changed.wait_for(lambda: not self._texts, limit_s)
        self._waited_at = time.monotonic()
        self._may_wait_s = max(limit_s - (self._waited_at - begun_s), 0.0)

    def problem(self) -> str:
        """Return why lines are not being written, or "" if there is no problem."""
        since_s = self._writing_since_s
        if since_s is not None and (waited_s := time.monotonic() - since_s) > _STALL_S:
            return f"standard error has taken nothing for {waited_s:.0f} s"
        return self._error

    def drain(self) -> None:
        """Wait a limited time until the queue is empty. Do not wait if writes stall or fail."""
        with self._changed:
            self._changed.wait_for(lambda: not self._texts, 0 if self.problem() else _STALL_S)

    def run(self) -> None:
        """Write the queue, for the life of the process."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._texts)
                text = self._texts[0]
            self._send(text)
            if lost := self._take_losses(text):
                log.warning("log lines were dropped", extra=kv(count=lost))
            with self._changed:
                self._queued_bytes -= len(self._texts.popleft())
                self._changed.notify_all()

    def _take_losses(self, sent: bytes) -> int:
        """Return the number of dropped lines to report now, and reset the count.

        If the write of ``sent`` failed, its lines count as dropped. The result is 0 until writes
        succeed again and the queue has been emptied.
        """
        with self._changed:
            if self._error:
                self._dropped_lines += sent.count(b"\n")
            if self._error or len(self._texts) > 1:
                return 0
            lost, self._dropped_lines = self._dropped_lines, 0
            return lost

    def _send(self, text: bytes) -> None:
        self._writing_since_s = time.monotonic()
        try:
            while text:
                try:
                    text = text[os.write(self._fd, text) :]
                except BlockingIOError:  # another program has made the shared pipe non-blocking
                    select.select([], [self._fd], [])
            self._error = ""
        except OSError as err:
            self._error = err.strerror or str(err)
        self._writing_since_s = None


def queue_stderr() -> None:
    """Replace ``sys.stderr`` by a :class:`QueuedWriter`. Call this before logging is set up."""
    if sys.__stderr__ is None:  # Descriptor 2 was closed, so it may now belong to another file.
        return
    writer = QueuedWriter(sys.stderr.fileno())
    # The new thread inherits this mask, so it never receives a signal that the main thread blocks.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        threading.Thread(target=writer.run, name="stderr", daemon=True).start()
    except RuntimeError:  # No thread can be started. A log that may block is better than no log.
        return
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    encoding = sys.stderr.encoding
    sys.stderr = io.TextIOWrapper(writer, encoding, "backslashreplace", line_buffering=True)
    atexit.register(writer.drain)


def log_problem() -> str:
    """Return why this process's log is not being written, or "" if there is no problem."""
    writer = getattr(sys.stderr, "buffer", None)
    return writer.problem() if isinstance(writer, QueuedWriter) else ""
