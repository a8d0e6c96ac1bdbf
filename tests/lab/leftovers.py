"""Helpers that find the processes that a test has left behind."""

from __future__ import annotations

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def environment(token: str) -> dict[str, str]:
    """Return an environment that marks a process and all its descendants with ``token``."""
    return {**os.environ, "WEFT_TEST_TOKEN": token, "PYTHONPATH": str(ROOT)}


def processes(token: str) -> list[int]:
    """Return the processes that have ``token`` in their environment, without zombies."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                if token.encode() in (entry / "environ").read_bytes():
                    found.append(int(entry.name))
            except OSError:
                continue
    return found
