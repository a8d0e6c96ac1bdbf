"""Detection of a runtime that systemd would start for a connection to its socket.

After ``systemctl stop docker``, ``docker.socket`` still listens. A follower of events that
reconnected would start the daemon again, against the operator's will. So would any connection
while the daemon stops its containers: it accepts none by then, and systemd finds it waiting.

Ref: systemd.socket(5); systemd links ``/run/systemd/units/invocation:UNIT`` while a unit runs.
"""

from __future__ import annotations

import contextlib
import math
import os
from pathlib import Path
from typing import Final

import anyio

#: Time in which systemd notices that a daemon has ended.
_SETTLE_S: Final = 1.0
_ASK_S: Final = 5.0
_UNIT_DIRECTORIES: Final = ("etc/systemd/system", "usr/lib/systemd/system", "lib/systemd/system")


class Activation:
    """The systemd units of the runtime at ``socket``, such as ``/run/docker.sock``.

    ``paths`` are the files whose change may end the dormancy.
    """

    def __init__(self, socket: Path) -> None:
        socket = Path(os.path.realpath(socket))
        self._name = name = socket.stem
        run = socket.parent.parent if socket.parent.name == name else socket.parent
        self._root = run.parent
        self._units = run / "systemd/units"
        # the process id file is there also if the daemon was started by hand
        self.paths = (self._units / f"invocation:{name}.service", run / f"{name}.pid")
        self._asking = anyio.Lock()
        self._asked_at = -math.inf
        self._is_deactivating = False

    def is_dormant(self) -> bool:
        """Return whether a connection would start the daemon."""
        return self._has_socket_unit() and not any(map(os.path.lexists, self.paths))

    async def is_stopping(self) -> bool:
        """Return whether systemd is stopping the daemon, which no file shows, or has stopped it.

        Concurrent callers share a query, if that began after their calls.
        """
        if self._root != Path("/") or not self._has_socket_unit():
            return False
        called_at = anyio.current_time()
        async with self._asking:
            if self._asked_at <= called_at:
                asked_at = anyio.current_time()
                self._is_deactivating = await self._unit_state() == b"deactivating"
                self._asked_at = asked_at
        return self._is_deactivating or self.is_dormant()

    async def settle(self) -> None:
        """Wait after the end of a stream, until :meth:`is_dormant` knows of a daemon's end."""
        if self._has_socket_unit():
            await anyio.sleep(_SETTLE_S)

    async def _unit_state(self) -> bytes:
        """Return the ActiveState of the daemon's unit; b"" if systemd does not tell."""
        argv = ["systemctl", "is-active", f"{self._name}.service"]
        environ = {"PATH": os.environ.get("PATH", os.defpath)}  # it would use our NOTIFY_SOCKET
        with contextlib.suppress(OSError), anyio.move_on_after(_ASK_S):
            return (await anyio.run_process(argv, check=False, env=environ)).stdout.strip()
        return b""

    def _has_socket_unit(self) -> bool:
        unit = f"{self._name}.socket"
        return self._units.is_dir() and any(
            os.path.lexists(self._root / directory / unit) for directory in _UNIT_DIRECTORIES
        )
