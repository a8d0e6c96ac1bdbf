"""A parsed YAML or JSON document, and errors that name a file, a line and a field. Sans-IO."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec
from yaml import MappingNode, Node, SequenceNode

from weftnet.base.errors import ConfigError

#: Maximum length of one object. The API server's limit is 3 MiB, but that is without indentation.
OBJECT_LEN_MAX: Final = 16 << 20

#: A location in a document: keys of mappings and indexes of sequences.
Path = tuple[str | int, ...]


class FieldError(Exception):
    """A part of a document that cannot be understood."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(reason)
        self.path = path
        self.reason = reason


class Document(msgspec.Struct, frozen=True):
    """A document of a file, or one item of a Kubernetes List. ``line`` returns its first line.

    ``value`` consists of JSON's types. ``node`` returns PyYAML's node for that value, which has the
    positions of its parts, or None if they are not known. ``is_joined`` means that the document
    follows another one without a ``---`` between them.

    The items of a List are yielded one by one, each with its ``path`` in the List. Its ``parent``
    has the List's ``apiVersion`` and ``kind``, as far as they have been read. The List itself is
    yielded after its items, and without them.
    """

    value: Any
    file: str
    line: Callable[[], int]
    node: Callable[[], Node | None]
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
        """Yield the path of each key that its mapping has more than once."""
        return _repeated(self.node(), ())

    def _line_of(self, path: Path) -> int:
        """Return the line of the field at ``path``, or of its nearest ancestor that exists."""
        top = node = self.node()
        below = 0
        for step in path:
            found = [(start, child) for name, start, child in _children(node) if name == step]
            if not top or not found:
                break
            start, node = found[-1]
            below = start.start_mark.line - top.start_mark.line
        return self.line() + below


def check_length(file: str, length: int) -> None:
    """Raise ConfigError if an object of ``length`` bytes is too long."""
    if length > OBJECT_LEN_MAX:
        limit = f"{OBJECT_LEN_MAX >> 20} MiB"
        raise ConfigError(f"{file}: it is too large; one object may have {limit}")


def quoted(text: str) -> str:
    """Quote a user's text for an error message, and shorten it if it is long."""
    return f'"{text[:80]}{"..." if text[80:] else ""}"'


def _children(node: Node | None) -> list[tuple[str | int, Node, Node]]:
    """Return each entry of a node as its key or index, the node that begins it, and its value."""
    if isinstance(node, MappingNode):
        return [(key.value, key, value) for key, value in node.value]
    if isinstance(node, SequenceNode):
        return [(number, each, each) for number, each in enumerate(node.value)]
    return []


def _repeated(node: Node | None, path: Path) -> Iterator[Path]:
    seen = set()
    for step, _, child in _children(node):
        if step in seen:
            yield *path, step
        seen.add(step)
        yield from _repeated(child, (*path, step))
