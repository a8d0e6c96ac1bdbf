"""Decodes a manifest file to text piece by piece, so that it is never in memory whole. Sans-IO.

As in kubectl, a byte order mark selects UTF-16, and bytes that are not valid UTF-8 are replaced.
That is harmless: names and labels are ASCII, so such bytes occur only in comments and free text.
"""

from __future__ import annotations

import codecs
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.text import EncodingError, without_mark

#: Maximum length of one object. The API server's limit is 3 MiB, but that is without indentation.
OBJECT_LEN_MAX: Final = 16 << 20
CHUNK_LEN: Final = 1 << 16
_UTF16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


class TextStream:
    """The text of a file. Reading fails if a single object in it exceeds OBJECT_LEN_MAX."""

    def __init__(self, file: str, chunks: Iterable[bytes]) -> None:
        self.file = file
        self._pieces = self._decode(iter(chunks))
        self._object_len = 0

    def read(self) -> str:
        """Return the next piece; "" at the end.

        Raises:
            ConfigError: the encoding is not known, or the current object is too long.
        """
        piece = next(self._pieces, "")
        self._object_len += len(piece)
        if self._object_len > OBJECT_LEN_MAX:
            limit = f"{OBJECT_LEN_MAX >> 20} MiB"
            raise ConfigError(f"{self.file}: it is too large; one object may have {limit}")
        return piece

    def end_object(self) -> None:
        """Record that an object has been read to its end."""
        self._object_len = 0

    def _decode(self, chunks: Iterator[bytes]) -> Iterator[str]:
        head = b""
        while len(head) < len(codecs.BOM_UTF32) and (chunk := next(chunks, b"")):
            head += chunk
        encoding = "utf-8"
        if head.startswith(_UTF16) and not head.startswith(codecs.BOM_UTF32_LE):
            encoding = "utf-16"
        else:
            try:
                head = without_mark(head)
            except EncodingError as err:
                raise ConfigError(f"{self.file}: {err}") from err
        for piece in codecs.iterdecode(chain([head], chunks), encoding, "replace"):
            # concatenated files have byte order marks in the middle
            if text := piece.replace("\ufeff", ""):
                yield text
