"""Reads the documents of a manifest file in JSON or YAML, one object at a time. Sans-IO.

As in kubectl, a file that begins with ``{`` is read as a stream of JSON objects. If the text turns
out not to be JSON, the YAML reader continues from there. The YAML reader alone would not suffice:
YAML has neither such streams nor the surrogate pairs by which JSON escapes an emoji.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Final

from weftnet.base.errors import ConfigError
from weftnet.policy.files.documents import Document, Path
from weftnet.policy.files.stream import CHUNK_LEN, TextStream
from weftnet.policy.files.yaml_reader import read_yaml

_NOT_SPACE: Final = re.compile(r"[^ \t\r\n]")
#: No JSON token except a string is longer than this. So an error that is further from the end of
#: the buffered text is a real error, and is not caused by a token that was cut off.
_TOKEN_LEN_MAX: Final = 64
_decode: Final = json.JSONDecoder().raw_decode


def read_documents(file: str, chunks: Iterable[bytes]) -> Iterator[Document]:
    """Yield the documents of a file, and the items of its Lists; empty documents are left out.

    Raises:
        ConfigError: the file is neither JSON nor YAML, or is beyond a limit.
    """
    stream = TextStream(file, chunks)
    scanner = _Scanner(stream)
    try:
        try:
            yield from scanner.documents()
        except ValueError:
            yield from read_yaml(stream, *scanner.rest())
    except RecursionError as err:
        raise ConfigError(f"{file}: it is nested too deeply") from err


class _Scanner:
    """Scans the outermost JSON object and its ``items``. Python's decoder reads the values in them.

    The text before ``_start`` has already been yielded. If that text began a List that is not
    finished yet, ``_opening`` keeps the List's fields. They are passed on if the YAML reader
    takes over.
    """

    def __init__(self, stream: TextStream) -> None:
        self._stream = stream
        self._text = ""
        self._start = self._at = 0
        self._line = 1
        self._opening: dict[str, Any] | None = None
        self._in_items = False
        self._item = 0

    def documents(self) -> Iterator[Document]:
        """Yield documents up to the end, or raise ValueError where the text is not JSON."""
        while self._peek():
            found: dict[str, Any] = {}
            self._take("{")
            more = not self._skip("}")
            while more:
                key = self._value()
                if not isinstance(key, str):
                    raise ValueError(key)
                self._take(":")
                if key == "items" and self._skip("["):
                    yield from self._items(found)
                    found[key] = []
                else:
                    found[key] = self._value()
                more = self._take(",}") == ","
            self._opening = None
            yield self._document(found, self._at)

    def rest(self) -> tuple[str, int, int]:
        """Return what the YAML reader needs: the text not yet yielded, its line and item index."""
        opening = ""
        if self._opening is not None:
            opening = json.dumps(self._opening | {"items": []}, ensure_ascii=False)
            opening = opening[: -2 if self._in_items else -1]
        return opening + self._text[self._start :], self._line, self._item

    def _items(self, parent: dict[str, Any]) -> Iterator[Document]:
        parent.pop("items", None)
        self._opening, self._in_items = dict(parent), not self._skip("]")
        self._advance(self._at)
        while self._in_items:
            value, end = self._value(), self._at - self._start
            self._in_items = self._take(",]") == ","
            yield self._document(value, self._start + end, ("items", self._item), parent)
            self._item += 1
        self._item = 0

    def _document(
        self, value: Any, end: int, path: Path = (), parent: dict[str, Any] | None = None
    ) -> Document:
        text = self._text[self._start : end].lstrip()
        self._advance(end - len(text))
        line = self._line
        self._advance(self._at)
        self._stream.end_object()
        return Document(value, self._stream.file, line, partial(_marked, text, line), path, parent)

    def _advance(self, to: int) -> None:
        self._line += self._text.count("\n", self._start, to)
        self._start = to

    def _value(self) -> Any:
        self._peek()
        while True:
            try:
                value, end = _decode(self._text, self._at)
            except json.JSONDecodeError as err:
                is_cut = len(self._text) - err.pos < _TOKEN_LEN_MAX or self._text[err.pos] == '"'
                if not (is_cut and self._fill()):
                    raise
            else:
                # a number may continue in the next piece
                length = end - self._at
                if len(self._text) - end >= _TOKEN_LEN_MAX or not self._fill():
                    self._at += length
                    return value

    def _take(self, expected: str) -> str:
        found = self._peek()
        if not found or found not in expected:
            raise ValueError(found)
        self._at += 1
        return found

    def _skip(self, char: str) -> bool:
        return self._peek() == char and bool(self._take(char))

    def _peek(self) -> str:
        """Go to the next character that is not white space, and return it; "" at the end."""
        while (found := _NOT_SPACE.search(self._text, self._at)) is None:
            self._at = len(self._text)
            if not self._fill():
                return ""
        self._at = found.start()
        return found[0]

    def _fill(self) -> bool:
        """Read more text, and return False at the end of the file.

        The buffer grows by at least half, because each attempt to decode starts from the beginning.
        """
        pieces = [self._text[self._start :]]
        missing = max(len(pieces[0]) // 2, CHUNK_LEN)
        while missing > 0 and (piece := self._stream.read()):
            pieces.append(piece)
            missing -= len(piece)
        self._text, self._at, self._start = "".join(pieces), self._at - self._start, 0
        return len(pieces) > 1


def _marked(text: str, line: int) -> Any:
    """Return a JSON value with the lines of its parts; None if they cannot be found."""
    as_yaml = re.sub(r"\\u[dD]", r"\\u4", text).replace("\t", " ")
    try:
        *_, last = read_yaml(TextStream("", ()), as_yaml, line)
    except ConfigError, RecursionError, ValueError:
        return None
    return last.value
