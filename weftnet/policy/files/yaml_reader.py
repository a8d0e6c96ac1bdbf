"""Reads YAML the way Kubernetes does, one object at a time. Sans-IO.

libyaml parses the text, and this module builds the values from its events. PyYAML's own loader is
unsuitable for two reasons. It holds a whole document in memory, and the export of a cluster is a
single document. It also interprets scalars differently: for Kubernetes, ``y`` is true, ``1e3`` is a
number, and ``=``, ``1:30`` and dates are text.

Ref: go.yaml.in/yaml/v2, resolve.go and decode.go; sigs.k8s.io/yaml, yaml.go.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final

import yaml
from msgspec.structs import replace
from yaml import AliasEvent, MappingEndEvent, MappingStartEvent, ScalarEvent, SequenceEndEvent

from weftnet.base.errors import ConfigError
from weftnet.policy.files.documents import Document, MarkedDict, MarkedList, Path
from weftnet.policy.files.stream import TextStream

#: Maximum number of values in one object, and also in all anchors and aliases of one file.
VALUES_MAX: Final = 1_000_000

_Parser: Final = getattr(yaml, "CBaseLoader", yaml.BaseLoader)
_WORDS: Final[dict[str, bool | None]] = {
    spelling: value
    for value, words in ((True, "y yes true on"), (False, "n no false off"), (None, "~ null"))
    for word in words.split()
    for spelling in (word, word.title(), word.upper())
} | {"": None}
_NUMBER_STARTS: Final = frozenset("+-.0123456789")
_INTEGER: Final = re.compile(r"[-+]?(0[xX][0-9a-fA-F]+|0[oO][0-7]+|0[bB][01]+|[1-9][0-9]*)")
_OCTAL: Final = re.compile(r"[-+]?0[0-7]*")
_FLOAT: Final = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_NUMBER_LEN_MAX: Final = 300
_TAG: Final = "tag:yaml.org,2002:"
_TYPED: Final = frozenset(_TAG + each for each in ("int", "float", "bool", "null"))
_MERGE: Final = "<<"
_HEADER: Final = ("apiVersion", "kind")
_CONTROL: Final = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x84\x86-\x9f\ufffe\uffff]")


def read_yaml(
    stream: TextStream, head: str = "", line: int = 1, item: int = 0
) -> Iterator[Document]:
    """Yield the documents in the text ``head``, followed by the rest of the stream.

    ``line`` is the line of the file at which ``head`` begins. If ``head`` continues a List,
    ``item`` is the index of its first item.

    Raises:
        ConfigError: the text is not YAML, or is beyond a limit.
    """
    source = _Source(stream, head, line)
    try:
        yield from _Builder(source, stream, line).documents(item)
    except yaml.MarkedYAMLError as err:
        at = line + err.problem_mark.line
        reason = f"it is not valid YAML: {err.problem}"
        text = source.line(at)
        if "\t" in text[: len(text) - len(text.lstrip())]:
            reason = "the line begins with a tab; indent it by spaces"
        elif text.lstrip().startswith("{{"):
            reason = "this is a template; give the output of `helm template`"
        raise ConfigError(f"{stream.file}, line {at}: {reason}") from err
    except yaml.YAMLError as err:
        at = source.control_line()
        raise ConfigError(f"{stream.file}, line {at}: it is not text, or not valid YAML") from err


class _Source:
    """The parser's input, whose latest pieces are kept for error messages."""

    def __init__(self, stream: TextStream, head: str, line: int) -> None:
        self._stream = stream
        self._head = head
        self._before = self._latest = ""
        self._first_line = line

    def read(self, _size: int) -> str:
        piece, self._head = self._head or self._stream.read(), ""
        if piece:
            self._first_line += self._before.count("\n")
            self._before, self._latest = self._latest, piece
        return piece

    def line(self, number: int) -> str:
        lines = (self._before + self._latest).split("\n")
        at = number - self._first_line
        return lines[at] if 0 <= at < len(lines) else ""

    def control_line(self) -> int:
        text = self._before + self._latest
        found = _CONTROL.search(text)
        return self._first_line + text.count("\n", 0, found.start() if found else len(text))


class _Builder:
    """Builds documents from the parser's events."""

    def __init__(self, source: _Source, stream: TextStream, line: int) -> None:
        self._next = _Parser(source).get_event
        self._stream = stream
        self._first_line = line
        #: The name of an anchor → its value, and the number of values nested in it.
        self._anchors: dict[str, tuple[Any, int]] = {}
        self._values = 0
        self._shared = 0

    def documents(self, first_item: int) -> Iterator[Document]:
        while (event := self._next()) is not None:
            if not isinstance(event, yaml.NodeEvent):
                self._anchors.clear()
            elif isinstance(event, MappingStartEvent):
                yield from self._objects(self._line(event), first_item)
                first_item = 0
            elif (value := self._value(event)) is not None:
                yield self._document(value, self._line(event))

    def _objects(self, line: int, first_item: int) -> Iterator[Document]:
        """Yield the ``items`` of a top-level mapping one by one, and then the mapping itself."""
        found, is_joined = _empty(), False
        while type(event := self._next()) is not MappingEndEvent:
            key = self._key(event)
            if key in _HEADER and _is_complete(found):
                # files that were concatenated without "---"
                yield replace(self._document(found, line), is_joined=is_joined)
                found, line, is_joined = _empty(), self._line(event), True
            start = self._next()
            if key == "items" and isinstance(start, yaml.SequenceStartEvent):
                for number, item in enumerate(iter(self._next, None), first_item):
                    if type(item) is SequenceEndEvent:
                        break
                    yield self._document(self._value(item), self._line(item), (key, number), found)
                self._put(found, event, key, [])
            else:
                self._put(found, event, key, self._value(start))
        yield replace(self._document(found, line), is_joined=is_joined)

    def _document(
        self, value: Any, line: int, path: Path = (), parent: MarkedDict | None = None
    ) -> Document:
        self._values = 0
        self._stream.end_object()
        return Document(value, self._stream.file, line, lambda: value, path, parent)

    def _value(self, event: Any) -> Any:
        kind, before = type(event), self._values
        self._values += 1
        if before > VALUES_MAX:
            raise self._error(event, f"it is too large; one object may have {VALUES_MAX:,} values")
        if kind is ScalarEvent:
            value = event.value
            if event.tag is not None:
                value = self._tagged(event)
            elif not event.style:
                value = _resolve(value)
        elif kind is MappingStartEvent:
            value = _empty()
            while type(key := self._next()) is not MappingEndEvent:
                self._put(value, key, self._key(key), self._value(self._next()))
        elif kind is AliasEvent:
            return self._alias(event)
        else:
            value = MarkedList()
            value.lines = []
            while type(item := self._next()) is not SequenceEndEvent:
                value.append(self._value(item))
                value.lines.append(self._line(item))
        if event.anchor is not None:
            self._anchors[event.anchor] = value, self._share(event, self._values - before)
        return value

    def _key(self, event: Any) -> str:
        key = self._value(event)
        if type(key) is str:
            return key
        if isinstance(key, dict):
            raise self._error(event, "a key is a mapping; if this is a template, render it first")
        if key is None or isinstance(key, list):
            raise self._error(event, "a key is not text")
        return str(key).lower()

    def _put(self, found: MarkedDict, event: Any, key: str, value: Any) -> None:
        if key == _MERGE and not getattr(event, "style", True):
            for each in reversed(value) if isinstance(value, list) else (value,):
                if not isinstance(each, MarkedDict):
                    raise self._error(event, "<< takes a mapping, or a list of mappings")
                found.update(each)
            return
        if key in found.lines:
            found.repeated = key
        found[key] = value
        found.lines[key] = event.start_mark.line + self._first_line

    def _tagged(self, event: Any) -> Any:
        if event.tag != f"{_TAG}binary":
            return _resolve(event.value) if event.tag in _TYPED else event.value
        try:
            return base64.b64decode(event.value).decode(errors="replace")
        except ValueError as err:
            raise self._error(event, "the value of !!binary is not base64") from err

    def _alias(self, event: Any) -> Any:
        if event.anchor not in self._anchors:
            raise self._error(event, f"*{event.anchor[:64]} refers to no anchor that is complete")
        value, size = self._anchors[event.anchor]
        self._values += self._share(event, size)
        return value

    def _share(self, event: Any, size: int) -> int:
        """Count an anchor's or alias's values, so that a short file cannot expand to a huge one."""
        self._shared += size
        if self._shared > VALUES_MAX:
            raise self._error(event, f"it is too large; aliases may have {VALUES_MAX:,} values")
        return size

    def _line(self, event: Any) -> int:
        return int(event.start_mark.line) + self._first_line

    def _error(self, event: Any, reason: str) -> ConfigError:
        return ConfigError(f"{self._stream.file}, line {self._line(event)}: {reason}")


def _empty() -> MarkedDict:
    found = MarkedDict()
    found.lines, found.repeated = {}, None
    return found


def _is_complete(found: MarkedDict) -> bool:
    """Return whether a mapping already has the required fields of an object or a List."""
    return found.keys() >= set(_HEADER) and ("metadata" in found or "items" in found)


def _resolve(text: str) -> Any:
    """Return the value of a scalar without quotes."""
    if text[:1] in _NUMBER_STARTS and len(text) < _NUMBER_LEN_MAX:
        return _number(text)
    return _WORDS.get(text, text)


@lru_cache(maxsize=1024)
def _number(text: str) -> int | float | str:
    digits = text if text[0] == "." else text.replace("_", "")
    if _OCTAL.fullmatch(digits):
        return int(digits, 8)
    if _INTEGER.fullmatch(digits):
        value = int(digits, 0)
        if value.bit_length() <= 64:
            return value
    if _FLOAT.fullmatch(digits) and abs(number := float(digits)) != float("inf"):
        return number
    return text
