"""The error message for an unknown command, with similar commands."""

from __future__ import annotations

from collections.abc import Collection
from difflib import get_close_matches


def no_such_command(name: str, commands: Collection[str]) -> str:
    """Return the error message for ``name``, with similar names among ``commands``."""
    found = " or ".join(f"'weft {each}'" for each in get_close_matches(name, commands))
    meant = f"; did you mean {found}?" if found else ""
    return f"weft: No such command '{name}'{meant}; see 'weft --help'"
