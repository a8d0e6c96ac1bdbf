"""Reads the documents of a manifest file in JSON or YAML. Sans-IO.

As in kubectl, a file that begins with ``{`` is read as a stream of JSON objects, or as YAML if it
turns out not to be JSON. The YAML reader alone would not suffice: it is much slower, and YAML has
neither such streams nor the surrogate pairs by which JSON escapes an emoji.

The text of a JSON file is in memory whole, but only one item of a List is decoded at a time.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Any, Final

import msgspec
from msgspec import Raw
from yaml import Node

from weftnet.base.errors import ConfigError
from weftnet.policy.files.documents import Document, Path, check_length
from weftnet.policy.files.yaml_reader import read_yaml

CHUNK_LEN: Final = 1 << 16
#: Splits a stream of JSON values. They may have any white space in and between them.
_split: Final = msgspec.json.Decoder(Raw).decode_lines


def read_documents(file: str, chunks: Iterable[bytes]) -> Iterator[Document]:
    """Yield the documents of a file, and the items of its Lists; empty documents are left out.

    Raises:
        ConfigError: the file is neither JSON nor YAML, or is beyond a limit.
        RecursionError: it is nested too deeply.
    """
    chunks = iter(chunks)
    head = next(chunks, b"").removeprefix(codecs.BOM_UTF8)
    if not re.match(rb'\s*\{\s*"', head):
        yield from read_yaml(file, chain([head], chunks))
        return
    text = bytearray(head)
    for chunk in chunks:
        text += chunk
    try:
        objects = _split(text)
    except msgspec.DecodeError as not_json:
        try:
            yield from read_yaml(file, _chunks(text))
        except ConfigError as not_yaml:
            raise ConfigError(f"{not_yaml}; {not_json}") from not_yaml
    else:
        yield from _JsonFile(file, text).documents(objects)


class _List(msgspec.Struct, rename="camel"):
    items: list[Raw]
    api_version: str = ""
    kind: str = ""


class _JsonFile:
    """Decodes the values of a file in their order. Lines are counted only for a message."""

    def __init__(self, file: str, text: bytearray) -> None:
        self._file = file
        self._text = text
        #: The offset from which the next value is searched for, since a Raw does not know its own.
        self._at = 0

    def documents(self, objects: list[Raw]) -> Iterator[Document]:
        for raw in objects:
            try:
                found = msgspec.json.decode(raw, type=_List)
            except msgspec.DecodeError, UnicodeDecodeError:
                yield self._document(raw)
                continue
            start = self._find(raw)
            parent = {"apiVersion": found.api_version, "kind": found.kind}
            for number, item in enumerate(found.items):
                yield self._document(item, ("items", number), parent)
            self._at = start + len(raw)
            line = partial(self._line, start)
            yield Document(parent | {"items": []}, self._file, line, lambda: None)

    def _document(
        self, raw: Raw, path: Path = (), parent: dict[str, Any] | None = None
    ) -> Document:
        check_length(self._file, len(raw))
        start = self._find(raw)
        self._at, line = start + len(raw), partial(self._line, start)
        try:
            value = msgspec.json.decode(raw)
        except (msgspec.DecodeError, UnicodeDecodeError) as err:
            raise ConfigError(f"{self._file}, line {line()}: {err}") from err
        return Document(value, self._file, line, partial(_node, raw), path, parent)

    def _find(self, raw: Raw) -> int:
        return self._text.index(memoryview(raw)[:100], self._at)

    def _line(self, offset: int) -> int:
        return 1 + self._text.count(b"\n", 0, offset)


def _node(raw: Raw) -> Node | None:
    """Read a JSON value as YAML, for the positions of its parts; return None if that fails."""
    as_yaml = re.sub(rb"\\u[dD]", rb"\\u4", raw).replace(b"\t", b" ")
    try:
        *_, last = read_yaml("", [as_yaml])
    except ConfigError, RecursionError, ValueError:
        return None
    return last.node()


def _chunks(text: bytearray) -> Iterator[bytes]:
    return (bytes(text[at : at + CHUNK_LEN]) for at in range(0, len(text), CHUNK_LEN))
