"""A parser for booleans as Go spells them, for Weave Net's options and the forms of its API."""

from __future__ import annotations

from typing import Final

_TRUE: Final = ("1", "t", "T", "true", "TRUE", "True")
_FALSE: Final = ("0", "f", "F", "false", "FALSE", "False")


def parse_bool(text: str) -> bool | None:
    """Return the boolean that ``text`` spells; None when it spells neither true nor false."""
    if text in _TRUE:
        return True
    return False if text in _FALSE else None
