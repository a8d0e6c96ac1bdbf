"""Copies the state file while a node may be writing it, without a lock and without the node's help.

SQLite appends each change to its write-ahead log, and writes to the file itself only pages that are
in the log. So a log that is read *after* the file has every page that has changed during that read,
and replaying the log repairs the copy. A partly written change at the log's end fails its checksum.
That holds unless SQLite has restarted or removed the log meanwhile, which changes the log's header.

Ref: sqlite.org, "Database File Format", section 4.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from weftnet.state.file import wal_path
from weftnet.state.store import StateStore, state_path

_HEADER_LEN: Final = 32


@contextmanager
def snapshot(prefix: str) -> Iterator[StateStore]:
    """Open a temporary copy of the state file. The process that has the file open must not do this.

    Raises:
        ConfigError: the state is damaged.
        OSError: it cannot be copied.
    """
    path = state_path(prefix)
    while True:
        header, content = _log(path, _HEADER_LEN), path.read_bytes()
        log = _log(path)
        # Compare the file too, because a log may have come and gone if both headers are missing.
        if header == _log(path, _HEADER_LEN) and (header or content == path.read_bytes()):
            break
    with tempfile.TemporaryDirectory(prefix="weft-") as directory:
        copy = state_path(f"{directory}/")
        copy.write_bytes(content)
        wal_path(copy).write_bytes(log)
        with StateStore.open(f"{directory}/") as store:
            yield store


def _log(path: Path, most: int = -1) -> bytes:
    try:
        with wal_path(path).open("rb") as file:
            return file.read(most)
    except FileNotFoundError:
        return b""
