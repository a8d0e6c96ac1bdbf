"""Typed signals, by which one part of a process notifies others that it does not know.

A signal is made first and given to the sender's constructor, so the sender is complete before its
receivers exist.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, ParamSpec

_P = ParamSpec("_P")


class Signal(Generic[_P]):
    """A list of receivers, which are called synchronously in the order of their connection."""

    def __init__(self) -> None:
        self._receivers: list[Callable[_P, object]] = []

    def connect(self, receiver: Callable[_P, object]) -> None:
        """Call ``receiver`` at every later :meth:`emit`."""
        self._receivers.append(receiver)

    def emit(self, *args: _P.args, **kwargs: _P.kwargs) -> None:
        """Call all receivers; an exception of one reaches the sender."""
        for receiver in self._receivers:
            receiver(*args, **kwargs)
