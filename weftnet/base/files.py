"""Helpers for files: atomic replacement that survives a power failure, and a test of existence."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def exists(path: Path) -> bool:
    """Return whether a path exists. Unlike ``Path.exists``, raise OSError if that is unknown."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def replace_file(
    path: Path,
    content: bytes,
    mode: int = 0o600,
    *,
    owner: tuple[int, int] | None = None,
    writer: object = "new",
) -> None:
    """Create or replace a file atomically. The call blocks, and raises OSError if it fails.

    ``owner`` is a user ID and a group ID. The content is first written to the temporary file
    ``.NAME.WRITER``, so concurrent writers need different ``writer`` values.
    """
    fresh = path.with_name(f".{path.name}.{writer}")
    try:
        fresh.unlink(missing_ok=True)
        fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(fd, "wb") as file:
            if owner is not None:
                os.fchown(fd, *owner)
            os.fchmod(fd, mode)
            file.write(content)
            file.flush()
            os.fsync(fd)
        fresh.replace(path)
    except BaseException:
        with suppress(OSError):
            fresh.unlink()
        raise
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Make the entries of a directory durable. Raises OSError."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
