"""Results, messages and notices that are buffered until their cause is durable.

Events move with their batch: they are sealed while its change is written, and released when that is
done. State to be sent is encoded at the release, so it is the state just committed.
"""

from __future__ import annotations

from collections.abc import Callable

from weftnet.base.errors import AllocationError, NotStoredError
from weftnet.base.names import PeerName
from weftnet.ipam.events import (
    AnnounceOutside,
    Broadcast,
    Event,
    Notice,
    RequestResult,
    SendUnicast,
    Value,
)

#: Recomputes a request's result from the committed state; returns None if the request has to wait
#: again.
Redo = Callable[[], RequestResult | None]


class _StateFor:
    """A unicast of our state, which is encoded at the release."""

    __slots__ = ("peer",)

    def __init__(self, peer: PeerName) -> None:
        self.peer = peer


class _Batch:
    __slots__ = ("events", "recorded", "redos", "sources", "states")

    def __init__(self) -> None:
        self.events: list[Event | _StateFor] = []
        self.redos: dict[int, Redo] = {}
        self.recorded: dict[int, int] = {}
        self.sources: set[PeerName | None] = set()
        self.states: set[PeerName] = set()


class EventBuffer:
    """The events that wait to be released.

    ``encode_update`` returns the unicast that contains our committed state.
    """

    def __init__(self, encode_update: Callable[[], bytes]) -> None:
        self._encode_update = encode_update
        self._open = _Batch()
        self._sealed: _Batch | None = None
        self._released: list[Event] = []

    @property
    def is_sealed(self) -> bool:
        """True while a batch is being written to the disk."""
        return self._sealed is not None

    # --- in --------------------------------------------------------------------------------------

    def respond(
        self,
        request: int,
        value: Value = None,
        *,
        recorded: int | None = None,
        redo: Redo | None = None,
    ) -> None:
        """Complete a request successfully.

        ``recorded`` is an address newly allocated for the request; a cancellation releases it.
        ``redo`` is for results that depend on no new state: it recomputes them after a rollback.
        """
        self._open.events.append(RequestResult(request, value))
        if recorded is not None:
            self._open.recorded[request] = recorded
        if redo is not None:
            self._open.redos[request] = redo

    def fail(self, request: int, error: AllocationError) -> None:
        """Complete a request with an error."""
        self._open.events.append(RequestResult(request, None, error))

    def send(self, peer: PeerName, data: bytes) -> None:
        """Send a unicast that does not contain our state."""
        self._open.events.append(SendUnicast(peer, data))

    def send_state(self, peer: PeerName) -> None:
        """Send our state to one peer, at most once in a batch."""
        if peer not in self._open.states:
            self._open.states.add(peer)
            self._open.events.append(_StateFor(peer))

    def broadcast(self, source: PeerName | None = None) -> None:
        """Broadcast our state, at most once in a batch for each source."""
        if source not in self._open.sources:
            self._open.sources.add(source)
            self._open.events.append(Broadcast(source))

    def announce_outside(self) -> None:
        """Broadcast our addresses outside the range."""
        self._open.events.append(AnnounceOutside())

    def notice(self, text: str, *, warning: bool = False) -> None:
        """Log a line for the operator."""
        self._open.events.append(Notice(text, warning))

    def cancel(self, request: int, error: AllocationError) -> int | None:
        """Replace an unreleased result by an error; return the address recorded for it, if any."""
        for batch in (self._open, self._sealed):
            if batch is None:
                continue
            addr = batch.recorded.pop(request, None)
            if addr is not None:
                batch.events = [
                    RequestResult(request, None, error)
                    if isinstance(event, RequestResult) and event.request == request
                    else event
                    for event in batch.events
                ]
                return addr
        return None

    # --- out -------------------------------------------------------------------------------------

    def seal(self) -> None:
        """Seal the open batch, which is written to the disk now, and begin a new one."""
        self._sealed, self._open = self._open, _Batch()

    def release(self) -> None:
        """Release the events of the sealed batch, which is durable now."""
        if self._sealed is not None:
            for event in self._sealed.events:
                self._released.append(
                    SendUnicast(event.peer, self._encode_update())
                    if isinstance(event, _StateFor)
                    else event
                )
            self._sealed = None

    def rollback(self, reason: str) -> None:
        """Undo both batches: send nothing, and fail or recompute the results."""
        for batch in (self._sealed, self._open):
            if batch is None:
                continue
            for event in batch.events:
                if isinstance(event, Notice):
                    self._released.append(event)
                elif isinstance(event, RequestResult):
                    again = self._again(event, batch.redos.get(event.request), reason)
                    if again is not None:
                        self._released.append(again)
        self._sealed, self._open = None, _Batch()

    @staticmethod
    def _again(event: RequestResult, redo: Redo | None, reason: str) -> RequestResult | None:
        if redo is not None:
            return redo()
        if event.error is not None:
            return event
        error = NotStoredError(f"allocations cannot be stored: {reason}")
        return RequestResult(event.request, None, error)

    def take(self) -> list[Event]:
        """Return and remove the released events."""
        taken, self._released = self._released, []
        return taken
