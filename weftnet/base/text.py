"""Helpers that format values for messages. Sans-IO."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

#: Persian, the Indic scripts and emoji are spelt with the zero-width joiner and non-joiner. After
#: an ASCII character, a joiner would only make two different names look the same.
_JOINER: Final = r"(?<=[^\x00-\x7f\u200c\u200d])[\u200c\u200d]"
_NOT_PLAIN: Final = re.compile(rf"(?!{_JOINER})[^ -~]")


def printable(text: str) -> str:
    r"""Return ``text`` with each unprintable character escaped, as in ``\x1b`` or ``\u202e``."""
    return text if text.isprintable() else _NOT_PLAIN.sub(_escaped, text)


def _escaped(found: re.Match[str]) -> str:
    char = found[0]
    if char.isprintable():
        return char
    return f"\\x{ord(char):02x}" if char.isascii() else ascii(char)[1:-1]


def list_some(texts: Sequence[str], most: int = 3, separator: str = ", ") -> str:
    """List the first ``most`` of ``texts`` and count the remainder: ``a, b, c and 2 more``."""
    more = f" and {len(texts) - most} more" if len(texts) > most else ""
    return separator.join(texts[:most]) + more


def milliseconds(value: float) -> str:
    """Format a time in ms without its unit, as precisely as is useful: 0.042, 0.35, 4.2, 120."""
    return f"{value:.{sum(value < limit for limit in (0.0995, 0.995, 9.95))}f}"
