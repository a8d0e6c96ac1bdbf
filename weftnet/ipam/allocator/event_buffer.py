"""EventBuffer delays the allocator's results, messages and log lines until their cause is on disk.

New events are added to the *open* batch. When a commit begins, that batch is *sealed* and a new one
is opened. When the commit has succeeded, the events of the sealed batch are published. Messages
with our state are encoded only then, so they contain the state that was just committed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from weftnet.base.errors import AllocationError, NotStoredError
from weftnet.base.names import PeerName
from weftnet.ipam.address import Range
from weftnet.ipam.events import AnnounceOutside, Broadcast, Event, Notice, Request, SendUnicast

#: Updates a request's result from the committed state; returns False if the request waits again.
Redo = Callable[[], bool]


class _StateFor:
    """A placeholder for a message with our state to ``peer``, or to all peers if that is None.

    Unless ``ranges`` is None, the receiver needs only these parts of the ring.
    """

    __slots__ = ("peer", "ranges")

    def __init__(self, peer: PeerName | None) -> None:
        self.peer = peer
        self.ranges: list[Range] | None = []


class _Batch:
    __slots__ = ("events", "redos", "sources", "states")

    def __init__(self) -> None:
        self.events: list[Event | _StateFor] = []
        self.redos: dict[Request[Any], Redo] = {}
        self.sources: set[PeerName] = set()
        self.states: dict[PeerName | None, _StateFor] = {}


class EventBuffer:
    """The events that wait to be published.

    ``state_event`` returns the event that sends our committed state; see :meth:`send_state`.
    """

    def __init__(self, state_event: Callable[[PeerName | None, list[Range] | None], Event]) -> None:
        self._state_event = state_event
        self._open = _Batch()
        self._sealed: _Batch | None = None
        self._published: list[Event] = []

    @property
    def is_sealed(self) -> bool:
        """True while a batch is being written to the disk."""
        return self._sealed is not None

    # --- in --------------------------------------------------------------------------------------

    def respond[T](self, request: Request[T], value: T, redo: Redo | None = None) -> None:
        """Complete a request successfully.

        Pass ``redo`` if the request itself changed no state. After a rollback, ``redo`` is called
        to compute the result again.
        """
        request.value = value
        self._open.events.append(request)
        if redo is not None:
            self._open.redos[request] = redo

    def fail(self, request: Request[Any], error: AllocationError) -> None:
        """Complete a request with an error."""
        request.error = error
        self._open.events.append(request)

    def send(self, peer: PeerName, data: bytes) -> None:
        """Send a unicast that does not contain our state."""
        self._open.events.append(SendUnicast(peer, data))

    def send_state(self, peer: PeerName | None, ranges: list[Range] | None = None) -> None:
        """Send our state to one peer or to all, at most once in a batch.

        With ``ranges``, peers that accept parts of the ring (*deltas*) get only these parts.
        """
        if (message := self._open.states.get(peer)) is None:
            message = self._open.states[peer] = _StateFor(peer)
            self._open.events.append(message)
        message.ranges = (
            None if ranges is None or message.ranges is None else message.ranges + ranges
        )

    def broadcast(self, ranges: list[Range] | None = None) -> None:
        """Send our state to all peers; ``ranges`` are the parts of the ring that have changed."""
        self.send_state(None, ranges)

    def relay(self, source: PeerName) -> None:
        """Send our state on the broadcast route of ``source``, at most once in a batch."""
        if source not in self._open.sources:
            self._open.sources.add(source)
            self._open.events.append(Broadcast(source))

    def announce_outside(self) -> None:
        """Broadcast the list of the addresses that this host uses without owning them."""
        self._open.events.append(AnnounceOutside())

    def notice(self, text: str, *, warning: bool = False) -> None:
        """Log a line for the operator."""
        self._open.events.append(Notice(text, warning))

    # --- out -------------------------------------------------------------------------------------

    def seal(self) -> None:
        """Seal the open batch, which is written to the disk now, and begin a new one."""
        self._sealed, self._open = self._open, _Batch()

    def publish(self) -> None:
        """Publish the events of the sealed batch, which is durable now."""
        if self._sealed is not None:
            for event in self._sealed.events:
                self._published.append(
                    self._state_event(event.peer, event.ranges)
                    if isinstance(event, _StateFor)
                    else event
                )
            self._sealed = None

    def rollback(self, reason: str) -> None:
        """Discard both batches after a failed commit.

        Log lines and relayed broadcasts are still published. Successful results are recomputed, or
        replaced by an error. All other messages are dropped.
        """
        for batch in filter(None, (self._sealed, self._open)):
            for event in batch.events:
                if isinstance(event, Request):
                    if (redo := batch.redos.get(event)) is None:
                        text = f"allocations cannot be stored: {reason}"
                        event.error = event.error or NotStoredError(text)
                    if redo is None or redo():
                        self._published.append(event)
                elif isinstance(event, Notice | Broadcast):
                    self._published.append(event)
        self._sealed, self._open = None, _Batch()

    def take(self) -> list[Event]:
        """Return and remove the published events; the requests among them are done now."""
        taken, self._published = self._published, []
        for event in taken:
            if isinstance(event, Request):
                event.is_done = True
        return taken
