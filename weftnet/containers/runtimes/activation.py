"""Detection of a runtime that systemd would start for a connection to its socket.

After ``systemctl stop docker``, ``docker.socket`` still listens. A follower of events that
reconnected would start the daemon again, against the operator's will.

Ref: systemd.socket(5); systemd links ``/run/systemd/units/invocation:UNIT`` while a unit runs.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import anyio

#: Time in which systemd notices that a daemon has ended.
_SETTLE_S: Final = 1.0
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

    def is_dormant(self) -> bool:
        """Return whether a connection would start the daemon."""
        return self._has_socket_unit() and not any(map(os.path.lexists, self.paths))

    async def settle(self) -> None:
        """Wait after the end of a stream, until :meth:`is_dormant` knows of a daemon's end."""
        if self._has_socket_unit():
            await anyio.sleep(_SETTLE_S)

    def _has_socket_unit(self) -> bool:
        unit = f"{self._name}.socket"
        return self._units.is_dir() and any(
            os.path.lexists(self._root / directory / unit) for directory in _UNIT_DIRECTORIES
        )
