"""Escaping of text and JSON, so that data from other peers is safe to print on a terminal.

Other peers choose their nicknames and error texts. An escape sequence or a newline in such a text
must neither move the cursor nor forge a line of the status output.
"""

from __future__ import annotations

import re
from operator import methodcaller
from typing import Any, Final

import msgspec

from weftnet.base.text import printable

__all__ = ["ABSENT", "Absent", "json_bytes", "json_text", "printable"]

#: Characters that a JSON encoder does not escape, but that terminals may act on: DEL, C1 controls,
#: line separators and marks of text direction.
_UNSAFE: Final = (
    *range(0x7F, 0xA0),
    *(0x061C, 0x200E, 0x200F),
    *range(0x2028, 0x202F),
    *range(0x2066, 0x206A),
)
_UNSAFE_IN_JSON: Final = re.compile("|".join(map(chr, _UNSAFE)).encode())


class Absent:
    """A missing part of a report, like a nil pointer in Weave Net.

    It is false, has no fields, and is null in JSON.
    """

    def __bool__(self) -> bool:
        return False

    def as_json(self) -> None:
        """Return the value that JSON has for the part."""


ABSENT: Final = Absent()


def json_bytes(value: Any, indent: int = 0) -> bytes:
    """Encode ``value`` as JSON, on one line or indented.

    Characters that are unsafe on a terminal are escaped, which does not change the decoded value.
    A value of a type that msgspec does not know must have a method ``as_json``.
    """
    body = msgspec.json.encode(value, enc_hook=methodcaller("as_json"))
    del value  # In a large mesh this frees megabytes before the text is copied below.
    body = _UNSAFE_IN_JSON.sub(lambda match: b"\\u%04x" % ord(match[0].decode()), body)
    return msgspec.json.format(body, indent=indent) if indent else body


def json_text(value: Any) -> str:
    """Return :func:`json_bytes` as one line of text."""
    return json_bytes(value).decode()
