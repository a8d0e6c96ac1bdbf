"""A reference to an object that is made after the object that needs it.

Pass a dependency to the constructor wherever it exists by then. ``Late`` is only for two objects
that need each other. Unlike a placeholder callback, it cannot hide that the wiring was forgotten.
"""

from __future__ import annotations

from typing import Generic, TypeVar

_T = TypeVar("_T")


class Late(Generic[_T]):
    """A value that is set exactly once, and must be set before it is read."""

    __slots__ = ("_name", "_value")

    def __init__(self, name: str) -> None:
        """``name`` says in error messages what the value is."""
        self._name = name
        self._value: tuple[_T] | None = None

    def set(self, value: _T) -> None:
        """Store the value. Raises ``RuntimeError`` if it was set before."""
        if self._value is not None:
            raise RuntimeError(f"{self._name} was set twice")
        self._value = (value,)

    def get(self) -> _T:
        """Return the value. Raises ``RuntimeError`` if it has not been set yet."""
        if self._value is None:
            raise RuntimeError(f"{self._name} was read before it was set")
        return self._value[0]
