"""Provides the output of commands: messages, colours and tables.

The module does not use rich, whose import would slow down short commands.
"""

from __future__ import annotations

import os
import re
import sys
import unicodedata
from collections.abc import Sequence
from typing import Final

_GREEN, _YELLOW, _RED, _BOLD = "32", "33", "31", "1"
#: Words and lines of ``weft status`` and ``weft doctor``, with their colours.
_MARKS: Final = (
    (re.compile(r"^ *Warning: .*$", re.MULTILINE), _YELLOW),
    (re.compile(r"(?<=Router: )ready\b|\bestablished\b|^ok\b", re.MULTILINE), _GREEN),
    (re.compile(r"\b(?:pending|lossy(?!:)|connecting|retrying)\b|^warn\b", re.MULTILINE), _YELLOW),
    (re.compile(r"\bfailed\b|\bunreachable!|^fail\b", re.MULTILINE), _RED),
)
_COLOURS: Final = re.compile(r"\x1b\[\d+m")


def notify(*lines: str) -> None:
    """Print a message on standard error. Escape control characters, which peers could send."""
    from weftnet.api.views.printable import printable  # slow to import, and seldom needed

    print("weft: " + "\n".join(map(printable, lines)), file=sys.stderr, flush=True)


def is_terminal() -> bool:
    """Return whether standard output is a terminal."""
    return sys.stdout is not None and sys.stdout.isatty()


def bold(text: str) -> str:
    """Return a heading in bold, on a terminal."""
    return _colour(_BOLD, text)


def highlight(text: str) -> str:
    """Return status text with colours, on a terminal."""
    for pattern, colour in _MARKS:
        text = pattern.sub(_colour(colour, r"\g<0>"), text)
    return text


def display_width(text: str) -> int:
    """Count the columns that text takes on a terminal; colours and combining marks take none."""
    if text.isascii() and text.isprintable():
        return len(text)
    plain = _COLOURS.sub("", text)
    visible = (each for each in plain if unicodedata.category(each) not in ("Mn", "Me", "Cf"))
    return sum(2 if unicodedata.east_asian_width(each) in "WF" else 1 for each in visible)


def table(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return aligned columns below their titles."""
    widths = [max(map(display_width, column)) for column in zip(titles, *rows, strict=True)]
    lines = [
        "  ".join(
            cell + " " * (width - display_width(cell))
            for cell, width in zip(row, widths, strict=True)
        ).rstrip()
        for row in (titles, *rows)
    ]
    return "\n".join([bold(lines[0]), *lines[1:], ""])


def _colour(colour: str, text: str) -> str:
    if not is_terminal() or "NO_COLOR" in os.environ or os.environ.get("TERM") == "dumb":
        return text
    return f"\x1b[{colour}m{text}\x1b[0m"
