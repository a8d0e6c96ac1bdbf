"""A benchmark of the disk alone: commits and syncs per second, without Weftnet's own code.

It uses the same settings as the state file, so that it can be compared with the allocation rate.
"""

from __future__ import annotations

import os
import sqlite3
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Final

SECONDS: Final = 1.0
_PAGE: Final = b"x" * 4096


def measure(directory: Path, seconds: float = SECONDS) -> dict[str, float]:
    """Return the transactions of one row, and the writes of a page with ``fdatasync``, per second.

    This takes twice ``seconds``, and leaves no files in ``directory``.
    """
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        return {
            "commits": _commits_per_s(Path(scratch), seconds),
            "syncs": _syncs_per_s(Path(scratch), seconds),
        }


def _commits_per_s(scratch: Path, seconds: float) -> float:
    with closing(sqlite3.connect(scratch / "raw.db", isolation_level=None)) as connection:
        for pragma in ("locking_mode = EXCLUSIVE", "synchronous = FULL", "journal_mode = WAL"):
            connection.execute(f"PRAGMA {pragma}")
        connection.execute("CREATE TABLE row (number INTEGER PRIMARY KEY, text TEXT) STRICT")
        done, start = 0, time.perf_counter()
        while time.perf_counter() - start < seconds:
            connection.execute("BEGIN IMMEDIATE")
            connection.execute("INSERT INTO row (text) VALUES ('a container''s identifier')")
            connection.execute("COMMIT")
            done += 1
        return done / (time.perf_counter() - start)


def _syncs_per_s(scratch: Path, seconds: float) -> float:
    with (scratch / "raw").open("wb", buffering=0) as file:
        done, start = 0, time.perf_counter()
        while time.perf_counter() - start < seconds:
            file.write(_PAGE)
            os.fdatasync(file.fileno())
            done += 1
        return done / (time.perf_counter() - start)
