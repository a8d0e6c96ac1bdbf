"""A child process of the supervisor, which never survives its parent.

The child gets its own process group, so that a Ctrl-C in the terminal reaches only the supervisor,
which then stops its children in order. The kernel kills the child when the supervisor dies
(PR_SET_PDEATHSIG); standard input is empty, output and errors are shared.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from typing import Final

import anyio

from weftnet.base.standby import STANDBY
from weftnet.linux.syscalls import pidfd_open, pidfd_send_signal

_PR_SET_PDEATHSIG: Final = 1
_libc: Final = ctypes.CDLL(None, use_errno=True)


class Child:
    """A running process. Create it with :meth:`start`, and await :meth:`wait` at the end."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self._pidfd = pidfd_open(process.pid)

    @classmethod
    def start(
        cls, argv: Sequence[str], environ: Mapping[str, str], *, standby: bool = False
    ) -> Child:
        """Start ``argv``. Call from the main thread: the kernel ties the child to the thread.

        With ``standby`` the child prepares itself and waits for :meth:`begin`
        (:mod:`weftnet.base.standby`).

        Raises:
            OSError: the program cannot be executed.
        """
        parent = os.getpid()

        def tie_to_parent() -> None:
            _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() != parent:  # the parent died before the call above
                os._exit(1)

        # preexec_fn is safe here: the supervisor has one thread.
        process = subprocess.Popen(
            argv,
            stdin=subprocess.PIPE if standby else subprocess.DEVNULL,
            env={**environ, STANDBY: "1"} if standby else dict(environ),
            process_group=0,
            preexec_fn=tie_to_parent,  # noqa: PLW1509
        )
        return cls(process)

    @property
    def pid(self) -> int:
        """Process id of the child."""
        return self._process.pid

    @property
    def alive(self) -> bool:
        """True until the child's exit is noticed."""
        return self._process.returncode is None

    def begin(self) -> None:
        """Activate a child that is on standby."""
        if self._process.stdin is not None:
            self._process.stdin.close()

    async def wait(self) -> int:
        """Wait for the exit; return the exit status, or minus the signal that killed it.

        The call may be cancelled and repeated, but only one task may wait at a time.
        """
        while self._process.returncode is None:
            await anyio.wait_readable(self._pidfd)
            if self._process.poll() is not None:
                os.close(self._pidfd)
        return self._process.returncode

    def signal(self, signum: signal.Signals) -> None:
        """Send a signal, unless the child has exited."""
        if self._process.returncode is None:
            pidfd_send_signal(self._pidfd, signum)

    async def stop(self, grace_s: float) -> int:
        """Send SIGTERM, and SIGKILL after ``grace_s``; return the same as :meth:`wait`."""
        self.signal(signal.SIGTERM)
        with anyio.move_on_after(grace_s):
            await self.wait()
        self.signal(signal.SIGKILL)
        return await self.wait()
