"""The record of a node's unplanned restarts, in files next to the control socket.

Whoever restarts a process records its end in ``control.exits``, ``router.exits`` or ``node.exits``:
the supervisor, or a unit's ``ExecStopPost=``. A line has the seconds since 1970, and then systemd's
``$SERVICE_RESULT``, ``$EXIT_CODE`` and ``$EXIT_STATUS``:

    1799096412.25 signal killed KILL

The kubelet and Docker record nothing. So ``control.running`` exists until control is asked to stop,
and a control that finds that file without a later line adds one. The state file's crash mark cannot
serve for that: it outlasts a boot, and a full disk keeps it.

``control.error`` and ``router.error`` say why that process could not start, for ``weft doctor``.

The record only informs, so no method fails. Ref: systemd.exec(5), "Environment Variables".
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

from weftnet.base.sdnotify import RECEIVER_PREFIX
from weftnet.contract.status import Restart, rfc3339
from weftnet.contract.warnings import NodeWarning, WarningCode

_PROCESSES: Final = ("node", "control", "router")
#: The lines of each file, as in the units.
_LINES_MAX: Final = 20
_SHOWN_S: Final = 24 * 3600.0
#: Two restarts of a process that are further apart are no loop.
_LOOP_S: Final = 600.0
#: The least time after which a loop counts as ended; otherwise twice its period.
_QUIET_S: Final = 60.0
#: Twice the longest delay between two attempts to start a process.
_ERROR_S: Final = 20.0


class Exit(NamedTuple):
    """The end of a process, with the words of its line."""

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
    """The files of the node with this control socket."""

    def __init__(self, control_socket: Path) -> None:
        self._directory = control_socket.parent
        self._running = self._directory / "control.running"

    def add(self, process: str, status: int, *, has_hung: bool) -> None:
        """Record the end of a child, by its exit status or minus the signal that killed it."""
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
        """Return why the last attempt to start a process has failed; "" if it is long ago."""
        path = self._error_path(process)
        with suppress(OSError):
            if time.time() - path.stat().st_mtime < _ERROR_S:
                return path.read_text(encoding="utf-8", errors="replace")
        return ""

    def control_started(self) -> None:
        """Mark control as running, and record an end of the previous one that nobody has."""
        with suppress(OSError, ValueError):
            began_s = float(self._running.read_text(encoding="ascii"))
            if not any(each.at_s >= began_s for each in self._exits("node", "control")):
                # a supervisor that has survived would have recorded it
                is_supervised = os.environ.get("NOTIFY_SOCKET", "").startswith(RECEIVER_PREFIX)
                self._append("node" if is_supervised else "control", "unknown")
        with suppress(OSError):
            self._running.write_text(str(time.time()), encoding="ascii")

    def control_stops(self) -> None:
        """Note that control ends on purpose."""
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
        """Add a line, without a flush: a slow disk must not delay the restart."""
        lines = [*self._lines(process), " ".join((str(time.time()), *words))][-_LINES_MAX:]
        new = self._path(process).with_suffix(".exits.new")
        with suppress(OSError):
            try:
                new.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
                new.replace(self._path(process))
            finally:
                new.unlink(missing_ok=True)


def restart_warnings(exits: Sequence[Exit], now_s: float) -> Iterator[NodeWarning]:
    """Warn of each process that is restarted again and again, until its next exit is overdue."""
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
