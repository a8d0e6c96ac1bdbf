"""Provides the lock that allows only one node per host, and lets a standby node wait for its turn.

The running ``weft launch`` holds the lock. A *standby* is a second node that waits to replace the
running one. A Weave Net router takes no such lock, so a standby that is to replace such a router
also waits until the router's port is free.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

import anyio

from weftnet.base.errors import ConfigError
from weftnet.control.run_lock import STANDBY_NAME, RunLock
from weftnet.linux.listeners import is_port_taken

_POLL_S: Final = 0.05


class NodeLock:
    """The exclusive right to run a node on this host, as a context manager.

    With ``standby``, the node waits for that right in :meth:`wait`. Without ``standby``, entering
    the context fails while another node runs. ``replaces`` is the address and port of a Weave Net
    router that may still be running here. ``note`` is passed to :class:`RunLock`. ``held`` is the
    descriptor of the lock if this process has taken it before it executed this program.
    """

    def __init__(
        self,
        control_socket: Path,
        *,
        standby: bool,
        replaces: tuple[str, int] | None = None,
        note: str = "",
        held: int | None = None,
    ) -> None:
        self._lock = RunLock(control_socket, note=note, fd=held)
        self._standby_lock = RunLock(control_socket, STANDBY_NAME)
        self._replaces = replaces
        self._standby = standby

    def __enter__(self) -> NodeLock:
        if not self._standby and self._lock.fd is None:
            self._lock.acquire()
        return self

    def __exit__(self, *_: object) -> None:
        self._standby_lock.release()
        self._lock.release()

    def stopped(self) -> None:
        """Record that the node ends because it was asked to."""
        self.write_note("")

    def write_note(self, note: str) -> None:
        """Replace the note in the lock's file."""
        self._lock.write_note(note)

    def fileno(self) -> int:
        """Return the descriptor that keeps the lock, which this process must hold."""
        assert self._lock.fd is not None
        return self._lock.fd

    def is_taken(self) -> bool:
        """Return whether this node is a standby, and another node or router still runs here."""
        return self._standby and (self.is_held() or not self._port_is_free())

    def is_held(self) -> bool:
        """Return whether another node holds the lock; the holder must not call this."""
        return self._lock.holder() is not None

    async def wait(self) -> None:
        """Wait until this node may run. Meanwhile, no other node can become the standby."""
        if not self._standby:
            return
        await self._standby_lock.wait()
        await self._lock.wait()
        while not self._port_is_free():  # noqa: ASYNC110 (the kernel does not report a free port)
            await anyio.sleep(_POLL_S)
        self._standby_lock.release()

    def is_wanted(self) -> bool:
        """Return whether a standby is waiting for the lock."""
        with contextlib.suppress(ConfigError):
            return self._standby_lock.holder() is not None
        return False

    def leave(self) -> None:
        """Release the lock, so that the standby can start."""
        self._lock.release()

    def _port_is_free(self) -> bool:
        return self._replaces is None or not is_port_taken(self._replaces)
