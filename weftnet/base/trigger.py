"""Wake-ups between tasks, for loops that reconcile when something has changed.

An :class:`anyio.Event` cannot be cleared, so a loop has to replace it, and loses a wake-up if it
does so at the wrong moment. These two classes get the order right once.
"""

from __future__ import annotations

import anyio


class Trigger:
    """A request for another round of one task's loop.

    A request is kept until the task waits, and many requests make one round. A request during a
    round makes another, since the round may have read the state before it changed.
    """

    def __init__(self) -> None:
        self._event = anyio.Event()

    def set(self) -> None:
        """Request a round."""
        self._event.set()

    def is_set(self) -> bool:
        """Return whether a round is requested."""
        return self._event.is_set()

    def clear(self) -> None:
        """Drop a pending request; the caller is about to read the state anyway."""
        if self._event.is_set():
            self._event = anyio.Event()

    async def wait(self, timeout_s: float | None = None, *, debounce_s: float = 0.0) -> bool:
        """Wait for a request and take it; return False if none came within ``timeout_s``.

        ``debounce_s`` is a pause after the request, in which further requests join it.
        """
        if timeout_s is None:
            await self._event.wait()
        else:
            with anyio.move_on_after(timeout_s):
                await self._event.wait()
        if not self._event.is_set():
            return False
        if debounce_s:
            await anyio.sleep(debounce_s)
        self.clear()
        return True


class Notification:
    """Wakes all tasks that wait at the moment; nothing is kept for later ones.

    Waiters test their condition in a loop, as with a condition variable.
    """

    def __init__(self) -> None:
        self._event: anyio.Event | None = None

    def notify_all(self) -> None:
        """Wake the tasks that wait."""
        if self._event is not None:
            self._event.set()
            self._event = None

    async def wait(self) -> None:
        """Wait for the next notification."""
        if self._event is None:
            self._event = anyio.Event()
        await self._event.wait()
