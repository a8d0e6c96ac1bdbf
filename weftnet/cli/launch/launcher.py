"""Starts a node in the background, or replaces the running node by a handover.

The command that does this is called the launcher. A replacement has four steps:

1. The new node (the successor) starts with ``--standby``, checks its options, and reports that it
   is prepared.
2. The launcher signals the running node (the predecessor) to step aside. The predecessor stops its
   control and releases the node's lock, but its router keeps forwarding.
3. The successor's control starts, its router takes over, and it reports that it is ready.
4. The launcher names the successor to systemd as the main process, and ends the predecessor.

If the successor ends before step 4, the predecessor resumes.

Under systemd the launcher is the unit's ``ExecReload=``. The successor is therefore in the unit's
cgroup, and has the unit's current sandbox and variables.

Ref: sd_notify(3), MAINPID=; systemd.service(5), NotifyAccess=.
"""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Final, Self

from weftnet.base.errors import ConfigError
from weftnet.base.importing import with_our_code
from weftnet.base.sdnotify import MANAGER, Notifier, NotifyReceiver
from weftnet.base.standby import PREPARED, REPLACES, STEP_ASIDE
from weftnet.cli.launch.running import Node
from weftnet.control.run_lock import REPLACE_NAME, RunLock
from weftnet.linux.syscalls import pidfd_open, pidfd_send_signal

#: Maximum time for a successor to become ready. It must be shorter than the time for which the
#: predecessor stays aside (``_ASIDE_S`` in the supervisor).
_REPLACE_S: Final = 100.0
_QUIET_S: Final = 3.0
_END_S: Final = 20.0
_POLL_S: Final = 0.05


class _Process:
    """A context manager for a process, which need not be a child and may already have ended."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._pidfds: list[int] = []
        with suppress(ProcessLookupError):
            self._pidfds.append(pidfd_open(pid))

    def signal(self, signum: signal.Signals) -> None:
        for pidfd in self._pidfds:
            with suppress(ProcessLookupError):
                pidfd_send_signal(pidfd, signum)

    def ends(self, timeout_s: float | None, or_readable: Sequence[int] = ()) -> bool:
        """Wait for the end of the process, or for other descriptors; return whether it ended."""
        if not self._pidfds:
            return True
        return self._pidfds[0] in select.select([*self._pidfds, *or_readable], [], [], timeout_s)[0]

    def end(self) -> None:
        self.signal(signal.SIGTERM)
        if not self.ends(_END_S):
            self.signal(signal.SIGKILL)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for pidfd in self._pidfds:
            os.close(pidfd)


class _NewNode:
    """A ``weft launch`` that this process has started, and that reports to it by sd_notify."""

    def __init__(self, process: _Process, receiver: NotifyReceiver, manager: Notifier) -> None:
        self.process = process
        self._receiver = receiver
        self._manager = manager
        self._reported: set[str] = set()

    def reports(self, variable: str, deadline_s: float | None = None) -> bool | None:
        """Wait until the node sends this sd_notify variable, and return True.

        Returns False if the node ends, and None at the deadline. READY also ends the wait, because
        a node that finds no predecessor never reports that it is prepared.
        """
        while True:
            while (message := self._receiver.receive()) is not None:
                pid, variables = message
                if pid != self.process.pid:
                    continue
                if passed := {k: v for k, v in variables.items() if k in ("STATUS", "WATCHDOG")}:
                    self._manager.send(**passed)
                self._reported.update(variables)
            if not self._reported.isdisjoint((variable, "READY")):
                return True
            left_s = None if deadline_s is None else deadline_s - time.monotonic()
            if left_s is not None and left_s <= 0:
                return None
            if self.process.ends(left_s, [self._receiver.fileno()]):
                return False


def start(
    arguments: Sequence[str], environ: Mapping[str, str], log: IO[bytes], slow: Callable[[], None]
) -> bool:
    """Start a node, and return whether it got ready. ``slow`` is called if that takes a while."""
    environ = {name: value for name, value in environ.items() if name != REPLACES}
    with _launched(arguments, environ, log, Notifier({})) as node:
        if (is_ready := node.reports("READY", time.monotonic() + _QUIET_S)) is None:
            slow()
            is_ready = node.reports("READY")
        return bool(is_ready)


def replacing(control_socket: Path) -> AbstractContextManager[None]:
    """Make ``weft stop`` wait during the block, because it would end only one of the two nodes."""
    return RunLock(control_socket, REPLACE_NAME).in_turn(lambda _: None)


def replace(
    predecessor: Node, arguments: Sequence[str], environ: Mapping[str, str], log: IO[bytes] | None
) -> bool:
    """Replace the running node; return whether the new one got ready.

    Without a ``log`` this process is part of the node's unit, and the new node shares its output.

    Raises:
        ConfigError: the new node was not ready in time, and has been ended.
    """
    note = predecessor.note
    environ = {**environ, REPLACES: json.dumps(note.options.get("peers", []) if note else [])}
    manager = Notifier({} if log else environ)
    if log is None:
        environ[MANAGER] = environ["NOTIFY_SOCKET"]
        # Pass the watchdog's time-out on, since systemd sets it only for the process of ExecStart=.
        environ["WATCHDOG_USEC"] = predecessor.environ().get("WATCHDOG_USEC", "0")
    deadline_s = time.monotonic() + _REPLACE_S
    with (
        _Process(predecessor.pid) as old,
        _launched(["--standby", *arguments], environ, log, manager) as new,
    ):
        if outcome := new.reports(PREPARED, deadline_s):
            old.signal(STEP_ASIDE)
            outcome = new.reports("READY", deadline_s)
        if outcome is None:
            raise ConfigError(f"the new node was not ready within {_REPLACE_S:g} s")
        if outcome:
            manager.send(MAINPID=new.process.pid, WATCHDOG=1)
            old.end()
        return outcome


def goes_on(predecessor: Node, control_socket: Path) -> bool:
    """Wait until the predecessor has its lock again after a failed replacement.

    Returns False if the predecessor ends, or does not get the lock in time.
    """
    deadline_s = time.monotonic() + _END_S
    with _Process(predecessor.pid) as process:
        while RunLock(control_socket).holder() != predecessor.pid:
            if process.ends(_POLL_S) or time.monotonic() > deadline_s:
                return False
    return True


@contextmanager
def _launched(
    arguments: Sequence[str], environ: Mapping[str, str], log: IO[bytes] | None, manager: Notifier
) -> Iterator[_NewNode]:
    """Start ``weft launch``, and end it again if the block fails or is interrupted."""
    argv = [sys.executable, "-P", "-m", "weftnet.cli", "launch", *arguments]
    with NotifyReceiver() as receiver:
        environ = with_our_code(environ) | {"NOTIFY_SOCKET": receiver.address}
        with _Process(_spawn_orphan(argv, environ, log)) as process, ExitStack() as undo:
            undo.callback(process.end)
            yield _NewNode(process, receiver, manager)
            undo.pop_all()


def _spawn_orphan(argv: Sequence[str], environ: Mapping[str, str], log: IO[bytes] | None) -> int:
    """Start a process by a double fork, so that init becomes its parent; return its PID.

    systemd can wait for a unit's main process only if that process is its own child.

    Raises:
        ConfigError: the process cannot be started.
    """
    reader, writer = os.pipe()
    with os.fdopen(reader, "rb") as pipe:
        try:
            if (helper := os.fork()) == 0:
                try:
                    process = subprocess.Popen(
                        argv,
                        env=environ,
                        stdin=subprocess.DEVNULL,
                        stdout=log,
                        stderr=log,
                        cwd="/",
                        start_new_session=True,
                    )
                    os.write(writer, str(process.pid).encode())
                finally:
                    os._exit(0)
        except OSError as err:
            raise ConfigError(f"cannot start the node's process: {err.strerror}") from err
        finally:
            os.close(writer)
        pid = pipe.read()
    with suppress(ChildProcessError):  # the caller of this command may ignore SIGCHLD
        os.waitpid(helper, 0)
    if not pid:
        raise ConfigError("cannot start the node's process; the host may lack memory or pids")
    return int(pid)
