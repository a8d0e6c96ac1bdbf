"""The back-off of a client whose API server is unreachable, fails or throttles."""

from __future__ import annotations

import random
from typing import Final

import anyio

from weftnet.base.backoff import Backoff
from weftnet.base.trigger import Notification
from weftnet.kube_api.errors import BACKOFF_S

#: The longest delay in a small cluster, and the attempts a second of all nodes of a large one.
_SMALL_MAX_S: Final = 3.0
_ATTEMPTS_PER_S: Final = 200


class ClientBackoff:
    """A queue of failed requests, which are repeated one at a time until any request succeeds."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._delays = Backoff(*BACKOFF_S)
        self._turn = anyio.Lock()
        self._successes = 0
        self._succeeded = Notification()
        self._recovered = Notification()
        #: The number of nodes that share the server.
        self.nodes = 0

    async def wait(self) -> None:
        """Wait until it is the caller's turn, or until another request has succeeded."""
        successes = self._successes
        async with self._turn:
            if successes == self._successes:
                max_s = max(_SMALL_MAX_S, self.nodes / _ATTEMPTS_PER_S)
                delay_s = min(self._delays.next_delay(), max_s) * self._rng.uniform(0.5, 1.0)
                with anyio.move_on_after(delay_s):
                    await self._succeeded.wait()

    async def sleep(self, seconds: float) -> None:
        """Pause before a task of several requests is repeated, but not beyond the end of an outage.

        Such a task does not queue, since its own first request would end the back-off each time.
        """
        with anyio.move_on_after(seconds):
            await self._recovered.wait()

    def end(self) -> None:
        """Release all who wait, since the server has served a request."""
        self._successes += 1
        self._delays.reset()
        self._succeeded.notify_all()
        if self._turn.locked():
            self._recovered.notify_all()
