"""Starts, watches and stops a child process of the supervisor."""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from signal import Signals
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.base.standby import STANDBY
from weftnet.base.trigger import Trigger
from weftnet.base.watchdog import HANG_SIGNAL, Stall
from weftnet.linux.parent import PARENT
from weftnet.linux.syscalls import pidfd_open, pidfd_send_signal

#: While a child sends no keep-alives, its state is sampled this many times in each half of the
#: watchdog's time-out. The samples decide whether it hangs.
_SAMPLES: Final = 15
#: Time that a hung child gets to print its stacks. Printing blocks if nobody reads the log.
_STACKS_S: Final = 1.0

log = logging.getLogger(__name__)


class Child:
    """A child of this process. Create it with :meth:`start`, and await :meth:`wait` at the end.

    The child gets its own process group, so that a Ctrl-C in the terminal reaches only the
    supervisor, which then stops its children in order. The kernel kills the child when the
    supervisor dies (:mod:`weftnet.linux.parent`). The child's standard input is empty. It shares
    the supervisor's standard output and standard error.
    """

    def __init__(self, pid: int, activation: int | None = None) -> None:
        self.pid = pid
        #: Whether the watchdog has ended the child.
        self.has_hung = False
        #: The child's last report of why it cannot run.
        self.error = ""
        self._status: int | None = None
        self._activation = activation
        self._keep_alives = Trigger()
        self._waiting = anyio.Lock()
        self._pidfd = pidfd_open(pid)

    @classmethod
    def start(cls, argv: Sequence[str], environ: Mapping[str, str], *, standby: str = "") -> Child:
        """Start ``argv``, and return the child.

        Call this from the main thread, because the kernel kills the child when the
        calling thread ends. With ``standby`` the child prepares itself and waits for
        :meth:`begin` (:mod:`weftnet.base.standby`).

        Raises:
            OSError: the program cannot be executed, or the host lacks the resources for a process.
        """
        environ = {**environ, PARENT: str(os.getpid()), **({STANDBY: standby} if standby else {})}
        with ExitStack() as undo:
            stdin, activation = os.pipe() if standby else (os.open(os.devnull, os.O_RDONLY), None)
            if activation is not None:
                undo.callback(os.close, activation)
            try:
                dup = [(os.POSIX_SPAWN_DUP2, stdin, 0)]
                pid = os.posix_spawn(argv[0], list(argv), environ, file_actions=dup, setpgroup=0)
            finally:
                os.close(stdin)
            undo.callback(os.waitpid, pid, 0)
            undo.callback(os.kill, pid, signal.SIGKILL)
            child = cls(pid, activation)
            undo.pop_all()
        return child

    @property
    def alive(self) -> bool:
        """True until the child's exit is noticed."""
        return self._status is None

    @property
    def is_on_standby(self) -> bool:
        """True while the child waits for :meth:`begin`."""
        return self._activation is not None

    def begin(self) -> None:
        """Activate a child that is on standby."""
        if self._activation is not None:
            os.close(self._activation)
            self._activation = None

    async def wait(self) -> int:
        """Wait for the exit; return the exit status, or minus the signal that killed it."""
        async with self._waiting:
            if self._status is None:
                await anyio.wait_readable(self._pidfd)
                self._status = 0
                with suppress(ChildProcessError):  # the node's starter may ignore SIGCHLD
                    _, status = os.waitpid(self.pid, 0)  # noqa: ASYNC222 (it has exited)
                    self._status = os.waitstatus_to_exitcode(status)
                os.close(self._pidfd)
                self.begin()
            return self._status

    def signal(self, signum: Signals) -> None:
        """Send a signal, unless the child has exited."""
        if self.alive:
            pidfd_send_signal(self._pidfd, signum)

    async def stop(self, grace_s: float, first: Signals = Signals.SIGTERM) -> bool:
        """Send the signal ``first``, and SIGKILL after ``grace_s``; return whether it was enough.

        A child in uninterruptible sleep is left behind after another ``grace_s``.
        """
        for signum in (first, signal.SIGKILL):
            self.signal(signum)
            with anyio.move_on_after(grace_s):
                await self.wait()
                return signum == first
        return False

    def restart_watchdog(self) -> None:
        """Restart the watchdog's time-out, because a keep-alive has come or may have been lost."""
        self._keep_alives.set()

    async def watch(self, name: str, timeout_s: float, on_hang: Callable[[], None]) -> int:
        """Wait as :meth:`wait` does, and end the child if it hangs for ``timeout_s``."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._end_if_hung, name, timeout_s, on_hang)
            status = await self.wait()
            tasks.cancel_scope.cancel()
        return status

    async def _end_if_hung(self, name: str, timeout_s: float, on_hang: Callable[[], None]) -> None:
        """Wait for a keep-alive during half of the time-out, and then sample the child's state."""
        fields, half_s = kv(child=name, pid=self.pid), timeout_s / 2
        stall = Stall(self.pid)
        while stall.hung_s < half_s:
            stall, is_reported = Stall(self.pid), False
            if await self._keep_alives.wait(half_s):
                continue
            while stall.hung_s < half_s and not await self._keep_alives.wait(half_s / _SAMPLES):
                stall.sample(half_s / _SAMPLES)
                if stall.blocked_s >= half_s and not is_reported:
                    is_reported = True
                    log.error("child is blocked in the kernel; check the disks", extra=fields)
                    on_hang()
        log.error("child hangs; ending it", extra=fields)
        self.has_hung = True
        on_hang()
        self.signal(HANG_SIGNAL)
        self.signal(signal.SIGCONT)
        await anyio.sleep(_STACKS_S)
        self.signal(signal.SIGKILL)
        await anyio.sleep(timeout_s)
        log.error("child does not end, and cannot be replaced; check the disks", extra=fields)


def describe_exit(status: int) -> str:
    """Return a result of :meth:`Child.wait` in words."""
    if status >= 0:
        return f"exit status {status}"
    try:
        return Signals(-status).name
    except ValueError:
        return f"signal {-status}"
