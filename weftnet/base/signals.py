"""Typed signals (the observer pattern), by which a component notifies receivers it does not know.

Create the signal first and pass it to the sender's constructor. The sender can then be constructed
before its receivers exist.
"""

from __future__ import annotations

from collections.abc import Callable


class Signal[**P]:
    """A list of receivers, which are called synchronously in the order in which they connected."""

    def __init__(self) -> None:
        self._receivers: list[Callable[P, object]] = []

    def connect(self, receiver: Callable[P, object]) -> None:
        """Call ``receiver`` at every later :meth:`emit`."""
        self._receivers.append(receiver)

    def emit(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call all receivers. An exception in a receiver propagates to the sender."""
        for receiver in self._receivers:
            receiver(*args, **kwargs)
