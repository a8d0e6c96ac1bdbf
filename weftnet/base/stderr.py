"""A replacement for standard error that keeps a node's processes from blocking on their log.

The reader of a node's log may stop: a log driver whose server is down, a terminal after Ctrl-S, a
hanging disk. Log lines, messages and tracebacks therefore all go into one bounded queue, and a
thread writes them. Lines that do not fit in the queue, or whose write fails, are dropped and
counted.

A process that is killed may lose its last lines. ``logging.handlers.QueueHandler`` would not do:
it leaves out messages and tracebacks, and its listener waits for the reader at exit.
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
from queue import SimpleQueue
from typing import TYPE_CHECKING, Final

from weftnet.base.log import kv

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

log = logging.getLogger(__name__)

QUEUE_LINES: Final = 10_000
#: The task name under which a node's status reports that the log cannot be written.
LOG_TASK: Final = "write its log"
#: Duration after which a write counts as stalled. An exiting process does not wait for it.
_STALL_S: Final = 2.0


class QueuedWriter(io.RawIOBase):
    """A stream that queues what is written to it. A thread in :meth:`run` empties the queue."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        #: The texts to write, and events to set once the texts before them are written.
        self._queue: SimpleQueue[bytes | threading.Event] = SimpleQueue()
        self._dropped_lines = 0
        self._writing_since_s: float | None = None
        self._error = ""

    def fileno(self) -> int:
        """Return the descriptor that the queue is written to."""
        return self._fd

    def writable(self) -> bool:
        """Return True."""
        return True

    def write(self, data: ReadableBuffer, /) -> int:
        """Queue a text, or drop it if the queue is full."""
        text = bytes(data)
        if self._queue.qsize() < QUEUE_LINES:
            self._queue.put(text)
        else:
            self._drop(text)
        return len(text)

    def problem(self) -> str:
        """Return why lines are not being written, or "" if there is no problem."""
        since_s = self._writing_since_s
        if since_s is not None and (waited_s := time.monotonic() - since_s) > _STALL_S:
            return f"standard error has taken nothing for {waited_s:.0f} s"
        return self._error

    def drain(self) -> None:
        """Wait a limited time until the queue is empty. Do not wait if writes stall or fail."""
        self._queue.put(written := threading.Event())
        written.wait(0 if self.problem() else _STALL_S)

    def run(self) -> None:
        """Write the queue, for the life of the process. Report losses once it is empty again."""
        while True:
            if isinstance(item := self._queue.get(), threading.Event):
                item.set()
            else:
                self._send(item)
            if self._dropped_lines and not self._error and self._queue.empty():
                lost, self._dropped_lines = self._dropped_lines, 0
                log.warning("log lines were dropped", extra=kv(count=lost))

    def _drop(self, text: bytes) -> None:
        lines = text.count(b"\n")
        self._dropped_lines += lines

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
            self._drop(text)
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
    sys.stderr = io.TextIOWrapper(writer, "utf-8", "backslashreplace", line_buffering=True)
    atexit.register(writer.drain)


def drain_stderr() -> None:
    """Wait a limited time for the queued lines, which ``execve`` would discard."""
    if isinstance(writer := getattr(sys.stderr, "buffer", None), QueuedWriter):
        writer.drain()


def log_problem() -> str:
    """Return why this process's log is not being written, or "" if there is no problem."""
    writer = getattr(sys.stderr, "buffer", None)
    return writer.problem() if isinstance(writer, QueuedWriter) else ""
