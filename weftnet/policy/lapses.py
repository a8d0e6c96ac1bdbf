"""Keeps track of *lapses*: times in which the kernel lacked the rules of network policy.

A denied connection that begins in a lapse counts as established afterwards, so it has to be ended.
A file records that this is still to be done, in case the process ends first.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from weftnet.base.reconciler import Reconciler, Work


class Lapses:
    """The lapses of one node. ``path`` should be in memory, since a reboot ends all connections."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._count = 0
        self._end_connections: Work | None = None
        self._rounds = Reconciler("end the connections that evaded network policy", self._settle)

    def note(self) -> None:
        """Record a lapse. Call this before the rules are restored."""
        self._count += 1
        with suppress(OSError):
            self._path.touch()
        self._rounds.request()

    async def run(self, end_connections: Work) -> None:
        """Await ``end_connections`` after each lapse, also an earlier process's. Runs forever."""
        self._end_connections = end_connections
        await self._rounds.run(at_once=self._path.exists())

    async def _settle(self) -> None:
        assert self._end_connections is not None
        count = self._count
        await self._end_connections()
        if count == self._count:
            self._path.unlink(missing_ok=True)
