"""The calls in progress in their order, and the time that counts against each call's timeout.

A timeout tells a runtime that the node is stuck. In a burst the node is not stuck but busy with
earlier calls, and some runtimes never try again. So a call's time begins anew whenever an earlier
ADD or DEL succeeds. It has only so many calls before it, so it ends in any case.

Source of truth: docs/protocol/cni.md#bursts.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import anyio

from weftnet.containers.delays import Delays


class Place:
    """The place of one call. Its time counts from ``since``; ``limit`` ends the work of a DEL."""

    def __init__(self, delays: Delays) -> None:
        self._delays = delays
        self.since = delays.usage()
        self.limit = anyio.CancelScope()

    async def await_timeout(self, timeout_s: float) -> None:
        """Return when the call has been in progress for so long, and no earlier one succeeded."""
        while (left_s := self.since.at_s + timeout_s - time.monotonic()) > 0:  # noqa: ASYNC110
            await anyio.sleep(left_s)

    def cause(self, container: str) -> str:
        """Name what the call has spent that time on; "" if it is not known."""
        return self._delays.cause(container, self.since)


class CallOrder:
    """The places of the calls in progress, the oldest first."""

    def __init__(self, delays: Delays) -> None:
        self._delays = delays
        self._places: dict[Place, None] = {}

    @contextmanager
    def entered(self) -> Iterator[Place]:
        """Give a call the last place for the time of the block."""
        place = Place(self._delays)
        self._places[place] = None
        try:
            yield place
        finally:
            del self._places[place]

    def succeeded(self, place: Place) -> None:
        """Restart the time of all later calls."""
        now = self._delays.usage()
        for later in reversed(self._places):
            if later is place:
                return
            later.since = now
