"""Writes the snapshot of the cluster to disk after each change, at a limited rate."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import anyio

from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.policy.knowledge import snapshot
from weftnet.policy.knowledge.snapshot import ClusterSnapshot
from weftnet.policy.saved_file import SavedFile

#: Minimum time between two writes. It grows with the size of the file, so that a large cluster with
#: constant changes causes at most 1 MB of writes a minute.
_PAUSE_S: Final = 5.0
_PAUSE_S_PER_BYTE: Final = 60e-6
#: The shorter minimum after a change that may deny connections. A crash should not undo a denial.
_URGENT_PAUSE_S: Final = 0.1
_URGENT_PAUSE_S_PER_BYTE: Final = 2e-6


class Saver:
    """The task that writes the file. ``current`` returns the snapshot, or None if there is none."""

    def __init__(self, file: SavedFile, current: Callable[[], ClusterSnapshot | None]) -> None:
        self._file = file
        self._current = current
        self._is_unsaved = False
        self._writes = Reconciler(
            "save the network policies", self._save, retry_s=(_URGENT_PAUSE_S, _PAUSE_S)
        )
        self._urgent = Trigger()

    def request(self, *, urgent: bool = False) -> None:
        """Request a write, since the state has changed."""
        self._is_unsaved = True
        self._writes.request()
        if urgent:
            self._urgent.set()

    async def run(self) -> None:
        """Write after each change, and once more when cancelled."""
        try:
            await self._writes.run()
        finally:
            if self._is_unsaved and (state := self._current()) is not None:
                with suppress(OSError):
                    self._file.replace(snapshot.encode(state))

    async def _save(self) -> None:
        self._urgent.clear()
        if (state := self._current()) is None:
            return
        self._is_unsaved = False
        with anyio.CancelScope(shield=True):  # _is_unsaved is cleared, so this write must finish
            content = await run_in_thread(snapshot.encode, state)
            error, length = await run_in_thread(self._file.replace, content), len(content)
        del state, content
        await anyio.sleep(max(_URGENT_PAUSE_S, length * _URGENT_PAUSE_S_PER_BYTE))
        await self._urgent.wait(max(_PAUSE_S, length * _PAUSE_S_PER_BYTE))
        # The disk has refused the write. Only the substitute file (see SavedFile) is up to date.
        if error is not None:
            raise error
