"""This module has the state from which the CNI command STATUS reports whether the node is ready.

Ref: docs/protocol/cni.md#other-commands.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from weftnet.cni.codes import CniCode


class CniProblem(NamedTuple):
    """The reason why this node does not serve containers: code 50 or 51, and a sentence.

    ``is_grave`` is True if the problem also harms containers that run already.
    """

    code: CniCode
    reason: str
    is_grave: bool = False


#: Returns the problem that keeps the node from serving containers, None if there is none.
Readiness = Callable[[], CniProblem | None]


class LastReady:
    """The time at which this node last served containers, as the mtime of a file beside ``socket``.

    Some runtimes call STATUS every few seconds. At the first failure they report that the host has
    no network, and the kubelet marks its Node NotReady. Services then leave out all pods of the
    host, and after some minutes the pods are evicted. Therefore STATUS keeps succeeding for a grace
    period while a node restarts or is updated. The file outlives the node's control process. The
    stub, which is the executable that the runtime calls, reads it if that process does not respond.

    A second file has the time of the control process's last response. While that time keeps
    changing, a stub waits beyond its own timeout. The control process is then working through a
    burst of calls, and enforces the timeouts itself.
    """

    def __init__(self, socket: Path) -> None:
        self._path = socket.with_name(f"{socket.name}.served")
        self._responded = socket.with_name(f"{socket.name}.responded")

    def note(self) -> None:
        """Record that the node serves containers now."""
        _touch(self._path)

    def note_response(self) -> None:
        """Record that control has responded to a call, so that waiting stubs keep waiting."""
        _touch(self._responded)

    def forget(self) -> None:
        """Remove the files, since the node will not serve containers again soon."""
        self._path.unlink(missing_ok=True)
        self._responded.unlink(missing_ok=True)

    def is_within(self, within_s: float) -> bool:
        """Return whether the node served containers within the last ``within_s`` seconds."""
        try:
            return abs(time.time() - self._path.stat().st_mtime) < within_s
        except OSError:
            return False


def _touch(path: Path) -> None:
    with suppress(OSError), path.open("ab") as file:  # without the file, stubs only give up sooner
        os.utime(file.fileno())
