"""Reads YAML with PyYAML, one object at a time, and with the scalars of Kubernetes. Sans-IO.

``yaml.load`` is unsuitable for two reasons. It needs 40 times a document's size in memory, and the
export of a cluster is a single document. It also interprets scalars differently: for Kubernetes,
``y`` is true, ``1e3`` is a number, and ``=``, ``1:30`` and dates are text.

libyaml decodes the bytes, as UTF-8 or, after a byte order mark, as UTF-16.

Ref: go.yaml.in/yaml/v2, resolve.go and decode.go; sigs.k8s.io/yaml, yaml.go.
"""

from __future__ import annotations

import codecs
import math
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

import yaml
from msgspec.structs import replace
from yaml import MappingNode, Node, ScalarNode
from yaml.composer import Composer
from yaml.constructor import SafeConstructor
from yaml.cyaml import CParser
from yaml.reader import ReaderError
from yaml.resolver import BaseResolver

from weftnet.base.errors import ConfigError
from weftnet.policy.files.documents import Document, Path, check_length

#: Maximum number of values in one object, and also in all aliases of one file.
VALUES_MAX: Final = 1_000_000

_TAG: Final = "tag:yaml.org,2002:"
_MERGE: Final = f"{_TAG}merge"
_HEADER: Final = {"apiVersion", "kind"}
#: The scalars without quotes that are not text: their type, their pattern, and its first letters.
_SCALARS: Final = (
    ("null", "~|null|Null|NULL|", ["", *"~nN"]),
    ("bool", "[yYnN]|yes|Yes|YES|no|No|NO|on|On|ON|off|Off|OFF", "yYnNoO"),
    ("bool", "true|True|TRUE|false|False|FALSE", "tTfF"),
    ("int", "[-+]?0([xX][0-9a-fA-F]{1,16}|[oO][0-7]{1,22}|[bB][01]{1,64}|[0-7_]{0,22})", "-+0"),
    ("int", "[-+]?[1-9][0-9_]{0,25}", "-+123456789"),
    ("float", r"[-+]?(\.[0-9]+|[0-9][0-9_]*(\.[0-9_]*)?)([eE][-+]?[0-9]+)?", "-+.0123456789"),
    ("merge", "<<", "<"),
)


def read_yaml(file: str, chunks: Iterable[bytes]) -> Iterator[Document]:
    """Yield the documents of a file, and the items of its Lists; empty documents are left out.

    Raises:
        ConfigError: the bytes are not YAML, or are beyond a limit.
        RecursionError: they are nested too deeply.
    """
    try:
        yield from _Loader(file, chunks).documents()
    except yaml.MarkedYAMLError as err:
        line = err.problem_mark.line + 1
        raise ConfigError(f"{file}, line {line}: it is not valid YAML: {err.problem}") from err
    except ReaderError as err:
        cause = f"{err.reason} (byte {err.position:,})"
        raise ConfigError(f"{file}: it is not text in UTF-8: {cause}") from err


class _Loader(Composer, CParser, SafeConstructor, BaseResolver):  # type: ignore[misc]
    """A loader that composes the outermost mapping itself, so that it can yield a List's items."""

    bool_values = SafeConstructor.bool_values | {"y": True, "n": False}

    def __init__(self, file: str, chunks: Iterable[bytes]) -> None:
        CParser.__init__(self, self)
        Composer.__init__(self)
        BaseResolver.__init__(self)
        self._file = file
        self._chunks = filter(None, _without_inner_marks(chunks))
        #: The size of the current object, in bytes and in values.
        self._length = self._values = 0
        self._aliased = 0

    def read(self, _size: int) -> bytes:
        """Return the next bytes to libyaml."""
        chunk = next(self._chunks, b"")
        self._length += len(chunk)
        check_length(self._file, self._length)
        return chunk

    def documents(self) -> Iterator[Document]:
        """Yield the documents up to the end of the file."""
        while (event := self.peek_event()) is not None:
            if isinstance(event, yaml.MappingStartEvent):
                yield from self._objects()
            elif not isinstance(event, yaml.NodeEvent):  # a document begins or ends
                self.get_event()
                self.anchors.clear()
            elif (document := self._document(self.compose_node())).value is not None:
                yield document

    def compose_node(self, parent: Node | None = None, index: object = None) -> Node:
        """Compose the next node, within the limits."""
        event = self.peek_event()
        self._values += 1
        if self._values > VALUES_MAX:
            raise self._error(event, f"it is too large; one object may have {VALUES_MAX:,} values")
        if type(event) is not yaml.AliasEvent:
            self.anchors.pop(event.anchor, None)  # PyYAML alone forbids to use a name again
        elif (node := self.anchors.get(event.anchor)) is None or node.end_mark is None:
            raise self._error(event, f"*{event.anchor[:64]} refers to no anchor that is complete")
        else:
            self._aliased += _size(node)
            if self._aliased > VALUES_MAX:
                raise self._error(event, f"it is too large; aliases may have {VALUES_MAX:,} values")
        return super().compose_node(parent, index)

    def _objects(self) -> Iterator[Document]:
        """Yield the ``items`` of the outermost mapping one by one, and then the mapping itself."""
        node, is_joined = MappingNode(None, [], self.get_event().start_mark), False
        #: The keys so far. Only those of the header have their values.
        found: dict[str, Any] = {}
        while not self.check_event(yaml.MappingEndEvent):
            key = self.compose_node()
            name = self._key(key)
            if name in _HEADER and _is_complete(found):
                # files that were concatenated without "---"
                yield replace(self._document(node), is_joined=is_joined)
                node, is_joined, found = MappingNode(None, [], key.start_mark), True, {}
            if name == "items" and self.check_event(yaml.SequenceStartEvent):
                child = yaml.SequenceNode(None, [], self.get_event().start_mark)
                yield from self._items(found)
            else:
                child = self.compose_node()
            node.value.append((key, child))
            found[name] = self._value(child) if name in _HEADER else None
        self.get_event()
        yield replace(self._document(node), is_joined=is_joined)

    def _items(self, parent: dict[str, Any]) -> Iterator[Document]:
        number = 0
        while not self.check_event(yaml.SequenceEndEvent):
            yield self._document(self.compose_node(), ("items", number), parent)
            number += 1
        self.get_event()

    def _document(
        self, node: Node, path: Path = (), parent: dict[str, Any] | None = None
    ) -> Document:
        self._length = self._values = 0
        value, line = self._value(node), node.start_mark.line + 1
        return Document(value, self._file, lambda: line, lambda: node, path, parent)

    def _value(self, node: Node) -> Any:
        """Convert a node to JSON's types. Unlike in PyYAML, ``<<`` overrides earlier keys."""
        if type(node) is ScalarNode:
            return node.value if node.tag == self.DEFAULT_SCALAR_TAG else self._scalar(node)
        if type(node) is not MappingNode:
            return [self._value(each) for each in node.value]
        found: dict[str, Any] = {}
        for key, child in node.value:
            value = self._value(child)
            if key.tag != _MERGE:
                found[self._key(key)] = value
                continue
            for each in reversed(value) if isinstance(value, list) else (value,):
                if not isinstance(each, dict):
                    raise self._error(key, "<< takes a mapping, or a list of mappings")
                found |= each
        return found

    def _scalar(self, node: ScalarNode) -> Any:
        if node.tag == f"{_TAG}binary":
            return self.construct_yaml_binary(node).decode(errors="replace")
        if node.tag == _MERGE or not node.tag.startswith(_TAG):
            return node.value
        # An explicit tag need not fit its text, so the text decides.
        tag = self.resolve(ScalarNode, node.value, (True, False))
        if tag in (self.DEFAULT_SCALAR_TAG, _MERGE):
            return node.value
        value = self.yaml_constructors[tag](self, ScalarNode(tag, node.value.lower()))
        # A commit's hash such as 12e4567 is text, since no float is that large.
        return node.value if value in (math.inf, -math.inf) else value

    def _key(self, node: Node) -> str:
        key = self._value(node)
        if key is None or isinstance(key, list | dict):
            raise self._error(node, "a key is not text; if this is a template, render it first")
        return key if isinstance(key, str) else str(key).lower()

    def _error(self, place: Node | yaml.Event, reason: str) -> ConfigError:
        return ConfigError(f"{self._file}, line {place.start_mark.line + 1}: {reason}")


for _name, _pattern, _first in _SCALARS:
    _Loader.add_implicit_resolver(_TAG + _name, re.compile(rf"({_pattern})\Z"), _first)


def _without_inner_marks(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Remove the byte order marks of concatenated files, which libyaml takes for indentation."""
    held = b""  # the last bytes so far, which may be a line end and a part of a mark
    for chunk in chunks:
        text = (held + chunk).replace(b"\n" + codecs.BOM_UTF8, b"\n")
        yield text[:-3]
        held = text[-3:]
    yield held


def _is_complete(found: dict[str, Any]) -> bool:
    """Return whether a mapping already has the required fields of an object or a List."""
    return found.keys() >= _HEADER and ("metadata" in found or "items" in found)


def _size(node: Node) -> int:
    """Count the values that an alias of ``node`` stands for. Long text counts as several values."""
    if type(node) is ScalarNode:
        return 1 + len(node.value) // 100
    if type(node) is MappingNode:
        return 1 + sum(_size(key) + _size(value) for key, value in node.value)
    return 1 + sum(map(_size, node.value))
