"""Counters of all network interfaces, read at once."""

from __future__ import annotations

from pathlib import Path
from typing import Final

_COUNTERS: Final = Path("/proc/net/dev")


def read_bytes() -> dict[str, tuple[int, int]]:
    """Return the bytes that each interface of this network namespace has sent and received."""
    try:
        return parse(_COUNTERS.read_text("utf-8", "replace"))
    except OSError:
        return {}


def parse(text: str) -> dict[str, tuple[int, int]]:
    """Parse the text of ``/proc/net/dev``, whose first two lines are headers."""
    found = {}
    for line in filter(None, text.split("\n")[2:]):  # splitlines() would also split some names
        name, _, figures = line.rpartition(":")
        columns = figures.split()
        found[name.strip()] = int(columns[8]), int(columns[0])
    return found
