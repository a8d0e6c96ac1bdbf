"""This module paces a client's retries while the API server is unreachable, fails or throttles.

All requests of one client share one back-off, so that an outage does not multiply the retries.
"""

from __future__ import annotations

import random
from typing import Final

import anyio

from weftnet.base.backoff import Backoff
from weftnet.base.trigger import Notification
from weftnet.kube_api.errors import BACKOFF_S

#: Maximum delay between two attempts in a small cluster.
_SMALL_MAX_S: Final = 3.0
#: In a large cluster, the maximum delay in seconds is the number of nodes divided by this number,
#: which limits the attempts per second of all nodes together.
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
        """Pause before retrying a task of several requests; return early when an outage ends.

        Such a task must not use :meth:`wait`. Its first request may succeed at each attempt, and
        that success would reset the back-off although a later request keeps failing.
        """
        with anyio.move_on_after(seconds):
            await self._recovered.wait()

    def end(self) -> None:
        """End the back-off and wake all waiting tasks, because the server has served a request."""
        self._successes += 1
        self._delays.reset()
        self._succeeded.notify_all()
        if self._turn.locked():
            self._recovered.notify_all()
