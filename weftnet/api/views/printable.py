"""Text from other routers, made safe for a terminal.

Nicknames and error texts are chosen by other routers: an escape sequence or a newline among them
must neither move the cursor nor forge a line of a status text.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

#: Characters that JSON keeps and terminals may act on: DEL and C1, line and direction marks.
_UNSAFE: Final = (
    *range(0x7F, 0xA0),
    *(0x061C, 0x200E, 0x200F),
    *range(0x2028, 0x202F),
    *range(0x2066, 0x206A),
)
_UNSAFE_IN_JSON: Final = re.compile("|".join(map(chr, _UNSAFE)).encode())


class Nil:
    """An empty list that JSON shows as null, as Weave Net's report does."""

    def __len__(self) -> int:
        return 0

    def __iter__(self) -> Iterator[Any]:
        return iter(())


NIL: Final = Nil()


class Absent:
    """A missing part of a report, like a nil pointer in Weave Net.

    It is false, has no fields, and is null in JSON.
    """

    def __bool__(self) -> bool:
        return False


ABSENT: Final = Absent()


def printable(text: str) -> str:
    r"""Write every character of ``text`` that does not print as ``\x1b`` or ``\u202e``."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else _escaped(char) for char in text)


def json_bytes(value: Any, indent: int = 0) -> bytes:
    """Encode ``value`` as JSON, on one line or indented.

    The text is safe on a terminal, and means the same to a decoder.
    """
    body = msgspec.json.encode(value, enc_hook=_null)
    del value  # frees megabytes in a large mesh, before the text is copied
    body = _UNSAFE_IN_JSON.sub(lambda match: b"\\u%04x" % ord(match[0].decode()), body)
    return msgspec.json.format(body, indent=indent) if indent else body


def json_text(value: Any) -> str:
    """Return :func:`json_bytes` as one line of text."""
    return json_bytes(value).decode()


def _null(value: Any) -> None:
    """Encode a :class:`Nil` or :class:`Absent` as null.

    msgspec calls this for each value of a type that it does not know, and expects this error if the
    type is unknown here, too.
    """
    if not isinstance(value, Nil | Absent):
        raise NotImplementedError(f"{type(value).__name__} has no JSON")


def _escaped(char: str) -> str:
    return char.encode("ascii", "backslashreplace").decode() if ord(char) > 127 else _ascii(char)


def _ascii(char: str) -> str:
    return f"\\x{ord(char):02x}"
