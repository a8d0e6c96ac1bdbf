"""The watchdog, which detects a hung event loop, so that the process can be restarted.

The event loop sends the keep-alive ``WATCHDOG=1`` to the node's supervisor, or to systemd. Missing
keep-alives alone do not prove a hang: the host may be short of CPU, and a restart would only add to
its load. :class:`Stall` decides how much of the time without keep-alives counts as a hang.

Ref: docs/design/supervision.md#hangs.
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

from weftnet.base.sdnotify import BEATS, Notifier, is_background, watchdog_interval_s

#: The signal that ends a hung process; ``WatchdogSignal=`` in the systemd unit names it too. The
#: usual SIGABRT would dump a core.
HANG_SIGNAL: Final = signal.SIGALRM
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_STDERR: Final = 2


class Stall:
    """A measurement of how long the main thread of a process has hung since its last keep-alive.

    An observer samples the thread's state at intervals.

    * If the thread sleeps or is stopped, the nominal length of the interval counts, not the elapsed
      time. A suspend of the host, or a freeze of observer and thread, adds at most one interval.
    * If the thread is runnable, only its CPU time counts. An endless loop is therefore a hang, but
      waiting for a CPU is not.
    * Uninterruptible sleep is counted separately, in ``blocked_s``. No signal would end that sleep,
      and a new process would wait for the same disk.

    Ref: proc_pid_stat(5).
    """

    def __init__(self, pid: int) -> None:
        self._stat = Path(f"/proc/{pid}/task/{pid}/stat")
        self._cpu_s: float | None = None
        self.hung_s = self.blocked_s = 0.0

    def sample(self, interval_s: float) -> None:
        """Read the thread's state, and account for the interval that has just ended."""
        try:
            fields = self._stat.read_bytes().rpartition(b")")[2].split()
        except OSError:  # The state is unknown, so the interval does not count as a hang.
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
    # Keep one socket open, so that a process that runs out of descriptors still sends keep-alives.
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        keeper = _Keeper(Notifier(dict(os.environ), sock), timeout_s)
        try:
            yield
        finally:
            keeper.stop()


class _Keeper:
    """The sender of one process's keep-alives.

    It uses a timer of the event loop. A task would need a task group, which would wrap the errors
    of the caller's block in an exception group.
    """

    def __init__(self, notifier: Notifier, timeout_s: float) -> None:
        self._notifier = notifier
        self._timeout_s = timeout_s
        self._beat_s = timeout_s / BEATS
        self._ended = threading.Event()
        self._beat()
        if not is_background(os.environ):  # the watchdog is systemd's
            with suppress(RuntimeError):  # no thread can be started
                threading.Thread(target=self._report_late, name="watchdog", daemon=True).start()

    def stop(self) -> None:
        self._timer.cancel()
        self._ended.set()

    def _beat(self) -> None:
        self._notifier.keep_alive()
        self._sent_s, self._stall = time.monotonic(), Stall(os.getpid())
        self._timer = asyncio.get_running_loop().call_later(self._beat_s, self._beat)

    def _report_late(self) -> None:
        """Report to systemd from a thread while the event loop is late.

        systemd counts only elapsed time. So this thread sends the keep-alives until :class:`Stall`
        shows a real hang, and then triggers the watchdog.
        """
        while not self._ended.wait(self._beat_s):
            if time.monotonic() - self._sent_s > self._beat_s:
                (stall := self._stall).sample(self._beat_s)
                self._notifier.send(WATCHDOG="trigger" if stall.hung_s >= self._timeout_s else 1)
