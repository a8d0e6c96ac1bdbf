"""The queue of events for control, bounded while control reads slowly. Sans-IO.

Most events give a current state, such as a neighbour's address or MTU. Of these only the latest on
each subject is needed, but that one must not get lost. The others are probe acknowledgements and
reports. They may be dropped, since their requests are repeated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from typing import Final

from weftnet.contract.ipc import OverlayMessage, RouterReport, ToControl
from weftnet.contract.overlays import HEARTBEAT_ACK

#: Length from which events are merged and replies dropped.
BACKLOG_MAX: Final = 256


class EventQueue:
    """A queue of events, in the order in which they are sent."""

    def __init__(self) -> None:
        self._waiting: deque[ToControl] = deque()
        self._merge_at = BACKLOG_MAX

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, message: ToControl) -> bool:
        """Add an event; return False if it was dropped."""
        if len(self._waiting) >= self._merge_at:
            self._merge()
        if len(self._waiting) >= BACKLOG_MAX and _subject(message) is None:
            return False
        self._waiting.append(message)
        return True

    def take(self) -> ToControl | None:
        """Remove and return the next event."""
        return self._waiting.popleft() if self._waiting else None

    def clear(self) -> None:
        """Remove all events, when a new connection to control begins with the current state."""
        self._waiting.clear()

    def _merge(self) -> None:
        """Keep the last event on each subject."""
        last: dict[Hashable, ToControl] = {}
        for number, message in enumerate(self._waiting):
            subject = _subject(message)
            key = number if subject is None else subject
            last.pop(key, None)
            last[key] = message
        self._waiting = deque(last.values())
        self._merge_at = max(BACKLOG_MAX, 2 * len(self._waiting))


def _subject(message: ToControl) -> Hashable:
    """Return the subject whose state an event gives; None for a reply."""
    if isinstance(message, RouterReport):
        return None
    if isinstance(message, OverlayMessage) and message.kind != HEARTBEAT_ACK:
        return None
    peer, conn = getattr(message, "peer", b""), getattr(message, "conn", 0)
    return type(message), peer, conn
