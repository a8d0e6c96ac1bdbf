"""A reference to an object that is created later than the object that needs it.

If the needed object already exists, pass it to the constructor instead. ``Late`` is only for two
objects that need each other. If the reference is never set, reading it raises an error, whereas a
placeholder callback would hide the mistake.
"""

from __future__ import annotations


class Late[T]:
    """A value that is set exactly once, and must be set before it is read."""

    __slots__ = ("_name", "_value")

    def __init__(self, name: str) -> None:
        """Create an unset reference; ``name`` describes the value in error messages."""
        self._name = name
        self._value: tuple[T] | None = None

    def set(self, value: T) -> None:
        """Store the value. Raises ``RuntimeError`` if it was set before."""
        if self._value is not None:
            raise RuntimeError(f"{self._name} was set twice")
        self._value = (value,)

    def get(self) -> T:
        """Return the value. Raises ``RuntimeError`` if it has not been set yet."""
        if self._value is None:
            raise RuntimeError(f"{self._name} was read before it was set")
        return self._value[0]
