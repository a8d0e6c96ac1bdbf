"""This module keeps the CNI calls in progress in order of arrival, and times each call.

A runtime takes a timeout to mean that the node is stuck, and some runtimes never try again. During
a burst of calls, however, the node is only busy with earlier calls. Therefore a call's timeout
restarts whenever an earlier ADD or DEL succeeds. The number of earlier calls is finite, so every
call still ends.

Ref: docs/protocol/cni.md#bursts.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

import anyio

from weftnet.containers.delays import Delays


class CallTimer:
    """The timer of one call.

    The call's timeout counts from ``since``. Cancelling the cancel scope ``limit`` aborts the work
    of a DEL.
    """

    def __init__(self, delays: Delays) -> None:
        self._delays = delays
        self.since = delays.usage()
        self.limit = anyio.CancelScope()

    async def await_timeout(self, timeout_s: float) -> None:
        """Wait until ``timeout_s`` has passed since the call began or an earlier call succeeded."""
        while (left_s := self.since.at_s + timeout_s - time.monotonic()) > 0:  # noqa: ASYNC110
            await anyio.sleep(left_s)

    def cause(self, container: str) -> str:
        """Return what has delayed the call since its timeout last started, or "" if unknown."""
        return self._delays.cause(container, self.since)


class CallOrder:
    """The timers of the calls in progress, the oldest first."""

    def __init__(self, delays: Delays) -> None:
        self._delays = delays
        self._timers: dict[CallTimer, None] = {}

    @contextmanager
    def entered(self) -> Iterator[CallTimer]:
        """Append a call to the order, and remove it when the ``with`` block ends."""
        timer = CallTimer(self._delays)
        self._timers[timer] = None
        try:
            yield timer
        finally:
            del self._timers[timer]

    def succeeded(self, timer: CallTimer) -> None:
        """Restart the timeouts of all calls that arrived after the call of ``timer``."""
        now = self._delays.usage()
        for later in reversed(self._timers):
            if later is timer:
                return
            later.since = now
