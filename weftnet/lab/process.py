"""Processes inside lab namespaces: short runs with a time limit, and long-running programs.

Output goes to memory files (memfd) instead of pipes. So there is no reader task, no full pipe that
stalls a program, and no file to remove. Waiting for the exit uses a pidfd, which can be cancelled
and needs no polling. Each process leads its own session and process group, so that Ctrl-C in the
terminal reaches only the lab.
"""

from __future__ import annotations

import os
import shlex
import signal
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import anyio

from weftnet.base.errors import WeftError
from weftnet.lab.namespaces import Namespace, Namespaces
from weftnet.linux.syscalls import memfd_create, pidfd_open


class CommandError(WeftError):
    """A program in the lab that failed or timed out; the message has its output."""


@dataclass(slots=True, frozen=True)
class Completed:
    """The result of a program. ``returncode`` is negative for a signal, as in subprocess."""

    argv: tuple[str, ...]
    returncode: int
    stdout: str
    stderr: str


class Process:
    """A running program and its process group. Both are killed at the latest when the lab ends.

    If ``log`` is given, standard error goes to that new file, which is not removed afterwards.
    :meth:`stdout` and :meth:`stderr` still work after the lab has ended.

    Raises:
        PlatformError: the program cannot be started.
    """

    def __init__(
        self,
        namespaces: Namespaces,
        namespace: Namespace,
        argv: Sequence[str],
        *,
        stdin: bytes = b"",
        env: Mapping[str, str] | None = None,
        log: Path | None = None,
    ) -> None:
        self.argv = tuple(argv)
        self._where = namespace.name
        self._at_lab_close = namespaces.at_close
        #: Standard output and standard error, once the lab has ended.
        self._kept: tuple[str, str] | None = None
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL
        self._err = memfd_create("lab-stderr") if log is None else os.open(log, flags, 0o644)
        self._out = memfd_create("lab-stdout")
        source = memfd_create("lab-stdin")
        try:
            os.write(source, stdin)
            os.lseek(source, 0, os.SEEK_SET)
            self._popen = namespaces.popen(
                namespace, argv, stdin=source, stdout=self._out, stderr=self._err, env=env
            )
        except BaseException:
            self._close_files()
            raise
        finally:
            os.close(source)
        self._at_lab_close.add(self._keep_output)

    @property
    def pid(self) -> int:
        """The PID as seen outside the lab. Inside the lab's PID namespace it is different."""
        return self._popen.pid

    @property
    def returncode(self) -> int | None:
        """Exit status, negative for a signal; None while the program runs."""
        return self._popen.poll()

    def stdout(self) -> str:
        """Return the program's standard output so far."""
        return _text(self._out) if self._kept is None else self._kept[0]

    def stderr(self) -> str:
        """Return the program's standard error so far."""
        return _text(self._err) if self._kept is None else self._kept[1]

    async def wait(self, timeout_s: float | None = None) -> int:
        """Wait for the exit and return the exit status.

        Raises:
            TimeoutError: the program still runs after ``timeout_s``.
        """
        if self._popen.poll() is None:
            pidfd = pidfd_open(self._popen.pid)
            try:
                with anyio.fail_after(timeout_s):
                    await anyio.wait_readable(pidfd)
            finally:
                os.close(pidfd)
        return self._popen.wait()

    def kill(self, signal_number: int = signal.SIGKILL) -> None:
        """Send a signal to the process but not to its group. Do nothing if it has ended."""
        self._popen.send_signal(signal_number)

    def kill_group(self, signal_number: int = signal.SIGKILL) -> None:
        """Send a signal to the process and to the children in its process group."""
        if self._popen.poll() is None:
            with suppress(ProcessLookupError):
                os.killpg(self._popen.pid, signal_number)

    async def stop(self, signal_number: int = signal.SIGTERM, timeout_s: float = 5.0) -> int:
        """Send a signal, and SIGKILL to the group after ``timeout_s``; return the exit status."""
        self.kill(signal_number)
        try:
            return await self.wait(timeout_s)
        except TimeoutError:
            self.kill_group()
            return await self.wait()

    def completed(self) -> Completed:
        """Wait for the exit and return the result."""
        return Completed(self.argv, self._popen.wait(), self.stdout(), self.stderr())

    def describe(self) -> str:
        """Return a line for error messages: command, status, and the end of the output."""
        output = " ".join((self.stderr() or self.stdout()).split())[-600:]
        status = self.returncode
        return f"{self._where}: {shlex.join(self.argv)} → {status}: {output or 'no output'}"

    def close(self) -> None:
        """Kill the process group if the process still runs, and discard the captured output."""
        self.kill_group()
        self._popen.wait()
        self._at_lab_close.discard(self._keep_output)
        self._kept = None
        self._close_files()

    def _keep_output(self) -> None:
        self._kept = self.stdout(), self.stderr()
        self._close_files()

    def _close_files(self) -> None:
        for fd in (self._out, self._err):
            if fd >= 0:
                os.close(fd)
        self._out = self._err = -1


def _text(fd: int) -> str:
    size = os.fstat(fd).st_size
    return os.pread(fd, size, 0).decode(errors="replace")


async def run(
    namespaces: Namespaces,
    namespace: Namespace,
    argv: Sequence[str],
    *,
    timeout_s: float = 10.0,
    check: bool = True,
    stdin: bytes = b"",
    env: Mapping[str, str] | None = None,
) -> Completed:
    """Run ``argv`` to its end, and kill the rest of its process group.

    Raises:
        CommandError: the exit status is not 0 with ``check``, or the program takes too long.
        PlatformError: the program cannot be started.
    """
    process = Process(namespaces, namespace, argv, stdin=stdin, env=env)
    try:
        try:
            code = await process.wait(timeout_s)
        except TimeoutError:
            message = f"no end within {timeout_s:g} s: {process.describe()}"
            raise CommandError(message) from None
        if check and code != 0:
            raise CommandError(process.describe())
        return process.completed()
    finally:
        process.close()
