"""The watchdog: a process proves that its event loop turns, and is replaced if it does not.

The loop sends ``WATCHDOG=1`` to the supervisor, or to systemd. Silence alone is no hang, since a
restart would only add to the load of a starved host. :class:`Stall` decides which time counts.

Source of truth: docs/design/supervision.md#hangs.
"""

from __future__ import annotations

import asyncio
import faulthandler
import os
import signal
import socket
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from weftnet.base.sdnotify import BEATS, MANAGER, Notifier, watchdog_interval_s

#: Ends a process that hangs, as ``WatchdogSignal=`` in the units. SIGABRT would dump a core.
HANG_SIGNAL: Final = signal.SIGALRM
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_STDERR: Final = 2


class Stall:
    """How long the main thread of a silent process has hung, from samples of its state.

    * While the thread sleeps or is stopped, the observer's intervals count. The clock does not, so
      a suspend, or a freeze of both, adds one interval at most.
    * While the thread is runnable, only its CPU time counts. So an endless loop hangs, and a thread
      that waits for a CPU does not.
    * Uninterruptible sleep is counted apart, in ``blocked_s``. No signal would end it, and a new
      process would wait for the same disk.

    Ref: proc_pid_stat(5).
    """

    def __init__(self, pid: int) -> None:
        self._stat = Path(f"/proc/{pid}/task/{pid}/stat")
        self._cpu_s: float | None = None
        self.hung_s = self.blocked_s = 0.0

    def sample(self, interval_s: float) -> None:
        """Count the interval that has just ended."""
        try:
            fields = self._stat.read_bytes().rpartition(b")")[2].split()
        except OSError:  # without evidence, the process is left alone
            return
        cpu_s = (int(fields[11]) + int(fields[12])) / _TICKS_PER_S
        if fields[0] == b"D":
            self.blocked_s += interval_s
        elif fields[0] != b"R":
            self.hung_s += interval_s
        elif self._cpu_s is not None:
            self.hung_s += cpu_s - self._cpu_s
        self._cpu_s = cpu_s


def log_stacks_on_hang() -> None:
    """Make :data:`HANG_SIGNAL` print the stack of each thread before it ends the process."""
    faulthandler.register(HANG_SIGNAL, _STDERR, chain=True)


@asynccontextmanager
async def keeping_alive() -> AsyncIterator[None]:
    """Send keep-alives from this event loop during the block, if a watchdog expects them."""
    if (timeout_s := watchdog_interval_s()) is None:
        yield
        return
    # The socket stays open, since a process that is out of descriptors does not hang.
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        keeper = _Keeper(Notifier(sock=sock), timeout_s)
        try:
            yield
        finally:
            keeper.stop()


class _Keeper:
    """The sender of one process's keep-alives. It is a timer, since a task would group errors."""

    def __init__(self, notifier: Notifier, timeout_s: float) -> None:
        self._notifier = notifier
        self._timeout_s = timeout_s
        self._beat_s = timeout_s / BEATS
        self._ended = threading.Event()
        self._beat()
        if "WATCHDOG_PID" in os.environ or MANAGER in os.environ:  # the watchdog is systemd's
            with suppress(RuntimeError):  # no thread can be started
                threading.Thread(target=self._vouch, name="watchdog", daemon=True).start()

    def stop(self) -> None:
        self._timer.cancel()
        self._ended.set()

    def _beat(self) -> None:
        self._notifier.keep_alive()
        self._sent_s, self._stall = time.monotonic(), Stall(os.getpid())
        self._timer = asyncio.get_running_loop().call_later(self._beat_s, self._beat)

    def _vouch(self) -> None:
        """Judge a late event loop in the place of systemd, which counts only elapsed time."""
        while not self._ended.wait(self._beat_s):
            if time.monotonic() - self._sent_s > self._beat_s:
                (stall := self._stall).sample(self._beat_s)
                self._notifier.send(WATCHDOG="trigger" if stall.hung_s >= self._timeout_s else 1)
