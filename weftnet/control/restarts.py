"""Records a node's unplanned restarts in files next to the control socket, and warns of loops.

The supervisor, or the ``ExecStopPost=`` command of the systemd unit, records the end of a process
in ``control.exits``, ``router.exits`` or ``node.exits``. Each line holds the Unix time, followed by
systemd's ``$SERVICE_RESULT``, ``$EXIT_CODE`` and ``$EXIT_STATUS``:

    1799096412.25 signal killed KILL

The kubelet and Docker restart a node without recording anything. To detect these restarts, control
creates ``control.running`` at its start, and removes the file when it is asked to stop. If the next
control process finds the file, and no exit was recorded since, it adds a line itself. The state
file has a similar mark for crashes, but that mark cannot serve this purpose. It survives a reboot,
and cannot be cleared on a full disk.

``control.error`` and ``router.error`` say why that process could not start, for ``weft doctor``.
All these files are only informational, so no method raises an error.

Ref: systemd.exec(5), "Environment Variables".
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

from weftnet.base.sdnotify import is_background
from weftnet.contract.status import Restart, rfc3339
from weftnet.contract.warnings import NodeWarning, WarningCode

_PROCESSES: Final = ("node", "control", "router")
#: Maximum number of lines in each file. The systemd unit applies the same limit.
_LINES_MAX: Final = 20
_SHOWN_S: Final = 24 * 3600.0
#: Maximum interval between two restarts of a process that count as a restart loop.
_LOOP_S: Final = 600.0
#: A loop counts as ended when no restart has followed for twice the last interval between restarts,
#: but at least for this time.
_QUIET_S: Final = 60.0
#: Maximum age of a start error that is still reported. This is twice the longest delay between two
#: attempts to start a process.
_ERROR_S: Final = 20.0


class Exit(NamedTuple):
    """The end of a process, as one line of an ``.exits`` file records it."""

    at_s: float
    process: str
    result: str = ""
    code: str = ""
    status: str = ""

    @property
    def reason(self) -> str:
        """What has happened, as the end of a sentence about the process."""
        if self.result == "watchdog":
            return "hung, and was ended by the watchdog"
        if self.result == "oom-kill":
            return "was ended by the OOM killer"
        if self.code == "exited":
            return f"exited with status {self.status}"
        if self.code and self.status:
            name = f"signal {self.status}" if self.status.isdigit() else f"SIG{self.status}"
            hint = ", perhaps by the OOM killer" if self.status == "KILL" else ""
            return f"was killed by {name}{hint}"
        return "ended without a shutdown, as by SIGKILL or the OOM killer"

    def record(self) -> Restart:
        """Return the restart for status and report."""
        return Restart(self.process, rfc3339(self.at_s), self.reason)


class RestartLog:
    """Reads and writes the restart files in the directory of ``control_socket``."""

    def __init__(self, control_socket: Path) -> None:
        self._directory = control_socket.parent
        self._running = self._directory / "control.running"

    def add(self, process: str, status: int, *, has_hung: bool) -> None:
        """Record the end of a child. ``status`` is its exit status, or a negated signal number."""
        words = ["exit-code", "exited", str(status)]
        if status < 0:
            words = ["watchdog" if has_hung else "signal", "killed", str(-status)]
            with suppress(ValueError):
                words[2] = signal.Signals(-status).name.removeprefix("SIG")
        self._append(process, *words)

    def set_error(self, process: str, text: str) -> None:
        """Record why a process cannot start."""
        with suppress(OSError):
            self._error_path(process).write_text(text, encoding="utf-8", errors="replace")

    def error(self, process: str) -> str:
        """Return why the last attempt to start a process failed, or "" if none failed recently."""
        path = self._error_path(process)
        with suppress(OSError):
            if time.time() - path.stat().st_mtime < _ERROR_S:
                return path.read_text(encoding="utf-8", errors="replace")
        return ""

    def control_started(self) -> None:
        """Mark control as running, and record the previous process's end if nobody else has."""
        with suppress(OSError, ValueError):
            began_s = float(self._running.read_text(encoding="ascii"))
            if not any(each.at_s >= began_s for each in self._exits("node", "control")):
                # A surviving supervisor would have recorded the end. If this node has a supervisor,
                # the whole node must therefore have died.
                is_supervised = is_background(os.environ)
                self._append("node" if is_supervised else "control", "unknown")
        with suppress(OSError):
            self._running.write_text(str(time.time()), encoding="ascii")

    def control_stops(self) -> None:
        """Record that control is stopping on purpose."""
        with suppress(OSError):
            self._running.unlink()

    def recent(self, now_s: float) -> list[Exit]:
        """List the exits of the last day, oldest first."""
        return sorted(one for one in self._exits(*_PROCESSES) if 0 <= now_s - one.at_s < _SHOWN_S)

    def forget(self) -> None:
        """Remove all files."""
        errors = map(self._error_path, _PROCESSES)
        for path in (self._running, *map(self._path, _PROCESSES), *errors):
            with suppress(OSError):
                path.unlink()

    def _path(self, process: str) -> Path:
        return self._directory / f"{process}.exits"

    def _error_path(self, process: str) -> Path:
        return self._directory / f"{process}.error"

    def _lines(self, process: str) -> list[str]:
        try:
            return self._path(process).read_text(encoding="ascii", errors="replace").splitlines()
        except OSError:
            return []

    def _exits(self, *processes: str) -> Iterator[Exit]:
        for process in processes:
            for line in self._lines(process):
                with suppress(ValueError):
                    at_s, *words = line.split()[:4]
                    yield Exit(float(at_s), process, *words)

    def _append(self, process: str, *words: str) -> None:
        """Append a line. The file is not synced, since a slow disk must not delay the restart."""
        lines = [*self._lines(process), " ".join((str(time.time()), *words))][-_LINES_MAX:]
        new = self._path(process).with_suffix(".exits.new")
        with suppress(OSError):
            try:
                new.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
                new.replace(self._path(process))
            finally:
                new.unlink(missing_ok=True)


def restart_warnings(exits: Sequence[Exit], now_s: float) -> Iterator[NodeWarning]:
    """Yield a warning for each process that is in a restart loop.

    The warning ends when the next exit of the loop is overdue (see ``_QUIET_S``).
    """
    for process in _PROCESSES:
        own = [each for each in exits if each.process == process]
        periods: list[float] = []
        for later, earlier in pairwise(reversed(own)):
            if later.at_s - earlier.at_s > _LOOP_S:
                break
            periods.append(later.at_s - earlier.at_s)
        if periods and now_s - own[-1].at_s < max(_QUIET_S, 2 * periods[0]):
            last, count = own[-1], len(periods) + 1
            remedy = "see the node's log before that time"
            if last.result in ("oom-kill", "unknown") or last[2:] == ("signal", "killed", "KILL"):
                remedy = "look for a lack of memory with 'dmesg | grep -i oom'"
            yield NodeWarning(
                WarningCode.PROCESS_RESTARTED,
                f"{last.record().subject} was restarted {count} times since "
                f"{rfc3339(own[-count].at_s)}; at {rfc3339(last.at_s)} it {last.reason}",
                remedy,
                process,
            )
