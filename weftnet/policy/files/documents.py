"""A parsed YAML or JSON document, and errors that name a file, a line and a field. Sans-IO."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from weftnet.base.errors import ConfigError

#: A location in a document: keys of mappings and indexes of sequences.
Path = tuple[str | int, ...]


class MarkedDict(dict[str, Any]):
    """A mapping that records the line of each key, and in ``repeated`` a duplicate key."""

    __slots__ = ("lines", "repeated")
    lines: dict[str, int]
    repeated: str | None


class MarkedList(list[Any]):
    """A sequence with the line of each item."""

    __slots__ = ("lines",)
    lines: list[int]


class FieldError(Exception):
    """A part of a document that Kubernetes would refuse."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(reason)
        self.path = path
        self.reason = reason


class Document(msgspec.Struct, frozen=True):
    """A document of a file, or one item of a Kubernetes List. It begins at ``line``.

    ``value`` consists of JSON's types. ``marked`` returns the same value with the line numbers of
    its parts, if they are known. ``is_joined`` means that the document follows another one without
    a ``---`` between them.

    The items of a List are yielded one by one, each with its ``path`` in the List. Its ``parent``
    has the other fields of the List, as far as they have been read. The List itself is yielded
    after its items, and without them.
    """

    value: Any
    file: str
    line: int
    marked: Callable[[], Any]
    path: Path = ()
    parent: dict[str, Any] | None = None
    is_joined: bool = False

    def error(self, path: Path, reason: str) -> ConfigError:
        """Return an error that names the file, the line and the field."""
        steps = (*self.path, *path)
        field = "".join(f"[{each}]" if isinstance(each, int) else f".{each[:80]}" for each in steps)
        place = f"{field.removeprefix('.')}: " if field else ""
        return ConfigError(f"{self.file}, line {self._line_of(path)}: {place}{reason}")

    def repeated_keys(self) -> Iterator[Path]:
        """Yield the path of one repeated key for each mapping that has a repeated key."""
        return _repeated(self.marked(), ())

    def _line_of(self, path: Path) -> int:
        """Return the line of the field at ``path``, or of its nearest ancestor that exists."""
        value, line = self.marked(), self.line
        for step in path:
            try:
                line, value = value.lines[step], value[step]
            except AttributeError, LookupError, TypeError:
                break
        return line


def _repeated(value: Any, path: Path) -> Iterator[Path]:
    if isinstance(value, MarkedDict):
        if value.repeated is not None:
            yield *path, value.repeated
        for key, each in value.items():
            yield from _repeated(each, (*path, key))
    elif isinstance(value, list):
        for number, each in enumerate(value):
            yield from _repeated(each, (*path, number))
