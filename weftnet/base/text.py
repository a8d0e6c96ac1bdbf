"""Helpers that decode users' text files and format values for messages. Sans-IO.

Editors and shells on Windows may put a byte order mark (BOM) before the text, end lines with CR LF,
or write UTF-16. A BOM and CR LF are accepted. UTF-16 gets an error that says what to do.
"""

from __future__ import annotations

import codecs
import re
from collections.abc import Sequence
from typing import Final

#: UTF-32 comes first, because its little-endian BOM begins with the little-endian BOM of UTF-16.
_OTHER_MARKS: Final = (
    (codecs.BOM_UTF32_LE, "UTF-32"),
    (codecs.BOM_UTF32_BE, "UTF-32"),
    (codecs.BOM_UTF16_LE, "UTF-16"),
    (codecs.BOM_UTF16_BE, "UTF-16"),
)
_NUMBER: Final = re.compile(r"-?[0-9]+(\.[0-9]+)?")


class EncodingError(ValueError):
    """A file that is not in UTF-8; the message names the cause and the remedy."""


def without_mark(content: bytes) -> bytes:
    """Remove the byte order mark of UTF-8 from the beginning of a file.

    Raises:
        EncodingError: the file is in UTF-16 or UTF-32.
    """
    for mark, name in _OTHER_MARKS:
        if content.startswith(mark):
            raise EncodingError(f"it is saved as {name}; save it as UTF-8")
    # Detect UTF-16 without a BOM: a leading ASCII character then has exactly one zero byte.
    if len(content) > 1 and content[:2].count(0) == 1:
        raise EncodingError("it is saved as UTF-16; save it as UTF-8")
    return content.removeprefix(codecs.BOM_UTF8)


def decode_text(content: bytes) -> str:
    r"""Return the text of a UTF-8 file, with all line ends converted to ``\n``.

    Raises:
        EncodingError: the file is not in UTF-8.
    """
    plain = without_mark(content)
    try:
        text = plain.decode()
    except UnicodeDecodeError as err:
        line = 1 + plain.count(b"\n", 0, err.start)
        raise EncodingError(f"line {line} is not UTF-8 text; save the file as UTF-8") from err
    return text.replace("\r\n", "\n").replace("\r", "\n")


def is_quoted_number(value: object) -> bool:
    """Return whether a value of a JSON or TOML document is a string that holds only a number."""
    return isinstance(value, str) and _NUMBER.fullmatch(value) is not None


def list_some(texts: Sequence[str], most: int = 3, separator: str = ", ") -> str:
    """List the first ``most`` of ``texts`` and count the remainder: ``a, b, c and 2 more``."""
    more = f" and {len(texts) - most} more" if len(texts) > most else ""
    return separator.join(texts[:most]) + more


def milliseconds(value: float) -> str:
    """Format a time in ms without its unit, as precisely as is useful: 0.042, 0.35, 4.2, 120."""
    return f"{value:.{sum(value < limit for limit in (0.0995, 0.995, 9.95))}f}"
