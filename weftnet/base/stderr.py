"""A standard error that cannot stall its writers, for the processes of a node.

The reader of a node's log may stop: a log driver whose server is down, a terminal after Ctrl-S, a
hanging disk. So log lines, messages and tracebacks all go into one bounded queue, and a thread
writes them. Lines that do not fit, or that the disk refuses, are dropped and counted.

While the reader keeps up, a caller waits a moment for its line. So the log has the last lines of a
process that is killed, and shows an event before the node reports that event to anybody.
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
#: The name of the log among the tasks that a node reports as failing.
LOG_TASK: Final = "write its log"
#: A write that has taken this long has stalled. A process that exits does not wait for it.
_STALL_S: Final = 2.0
#: The longest wait for one line, and the share of the time that all these waits may take.
_WAIT_MAX_S: Final = 0.2
_WAIT_SHARE: Final = 0.05


class QueuedWriter(io.RawIOBase):
    """A stream whose writes are queued, for the thread that runs :meth:`run`."""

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
        """Return why lines are not written; "" if they are."""
        since_s = self._writing_since_s
        if since_s is not None and (waited_s := time.monotonic() - since_s) > _STALL_S:
            return f"standard error has taken nothing for {waited_s:.0f} s"
        return self._error

    def drain(self) -> None:
        """Wait until the queue is written, but not for a reader that has stalled."""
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
        """Count a text that was refused; return the dropped lines once the writer has caught up."""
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
    """Replace ``sys.stderr`` by a queue for the life of the process, before the log is set up."""
    if sys.__stderr__ is None:  # the descriptor was closed, so its number may be another file's
        return
    writer = QueuedWriter(sys.stderr.fileno())
    # the thread inherits the mask: it must not take signals that the main thread holds back
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        threading.Thread(target=writer.run, name="stderr", daemon=True).start()
    except RuntimeError:  # the host can start no thread; a log that may block is better than none
        return
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    encoding = sys.stderr.encoding
    sys.stderr = io.TextIOWrapper(writer, encoding, "backslashreplace", line_buffering=True)
    atexit.register(writer.drain)


def log_problem() -> str:
    """Return why this process's log is not written; "" if it is."""
    writer = getattr(sys.stderr, "buffer", None)
    return writer.problem() if isinstance(writer, QueuedWriter) else ""
