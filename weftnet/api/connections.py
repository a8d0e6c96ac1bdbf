"""HTTP connections that count against their client's share, and end if no request comes."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from weftnet.api.caller import CallerProtocol
from weftnet.api.shares import Shares

#: Time for the head of a request. Without it, clients that vanish would use up their shares.
HEAD_TIMEOUT_S: Final = 30.0


class CountedProtocol(CallerProtocol):
    """One HTTP connection; the other arguments are uvicorn's."""

    def __init__(self, shares: Shares, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._shares = shares
        self._counted: str | None = None
        self._head_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Count the connection, or refuse it."""
        super().connection_made(transport)
        address = "" if self._caller.is_unix or self.client is None else self.client[0]
        client = self._shares.client(self._caller.uid, address)
        if self._shares.take(client):
            self._counted = client
            self._await_head()
        else:
            self.connections.discard(self)
            self._shares.refuse(transport)

    def data_received(self, data: bytes) -> None:
        """Parse bytes; any of them stop uvicorn's timer for idle connections."""
        super().data_received(data)
        if self.cycle is None or self.cycle.response_complete:
            self._await_head()

    def on_headers_complete(self) -> None:
        """Start a request, which may wait for any time."""
        self._cancel_timer()
        super().on_headers_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        """Give the connection back to its client's share."""
        self._cancel_timer()
        if self._counted is not None:
            self._shares.release(self._counted)
            self._counted = None
        super().connection_lost(exc)

    def _await_head(self) -> None:
        if self._head_timer is None:
            self._head_timer = self.loop.call_later(HEAD_TIMEOUT_S, self.transport.abort)

    def _cancel_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None
