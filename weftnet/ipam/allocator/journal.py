"""The journal is the allocator's undo log, which reverts changes that could not be committed.

Whenever a part of the allocator changes its state, it records a call that undoes the step. New
calls are added to the *open* batch. When a commit begins, that batch is *sealed* and a new one is
opened. The sealed batch is discarded when its changes are on disk.
"""

from __future__ import annotations

from collections.abc import Callable


class Journal:
    """Two batches of undo calls, the open one and the sealed one."""

    __slots__ = ("_open", "_sealed")

    def __init__(self) -> None:
        self._open: list[tuple[Callable[..., object], tuple[object, ...]]] = []
        self._sealed: list[tuple[Callable[..., object], tuple[object, ...]]] = []

    def __bool__(self) -> bool:
        """Return whether the open batch has a step."""
        return bool(self._open)

    def record(self, undo: Callable[..., object], *arguments: object) -> None:
        """Record that ``undo(*arguments)`` reverts the last step. ``undo`` must record no steps."""
        self._open.append((undo, arguments))

    def seal(self) -> None:
        """Seal the open batch, which is written to the disk now, and begin a new one."""
        self._sealed, self._open = self._open, []

    def commit(self) -> None:
        """Discard the sealed batch, which is durable now."""
        self._sealed = []

    def rollback(self) -> None:
        """Undo both batches, the last step first."""
        for undo, arguments in reversed(self._sealed + self._open):
            undo(*arguments)
        self._sealed, self._open = [], []
