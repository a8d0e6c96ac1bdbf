"""File system operations for the state file.

They create the file and its directory, restrict its mode, test for free space, and identify the
file by its inode. :mod:`weftnet.state.store` describes the state file.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.files import sync_directory

_OTHERS_WRITE: Final = stat.S_IWGRP | stat.S_IWOTH
#: The magic number of a bbolt file, such as Weave Net's state. It follows a header of 16 bytes.
BOLT_MAGIC: Final = 0xED0CDAED
BOLT_START_LEN: Final = 20


def is_bolt(start: bytes) -> bool:
    """Return whether a file is a bbolt file, by its first ``BOLT_START_LEN`` bytes."""
    return start[16:BOLT_START_LEN] == BOLT_MAGIC.to_bytes(4, "little")


def make_private(path: Path) -> None:
    """Create the file if it is missing, and remove the write permission of other users.

    Raises:
        OSError: the file cannot be opened or changed.
    """
    fd = os.open(path, os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    try:
        mode = stat.S_IMODE(os.fstat(fd).st_mode)
        if mode & _OTHERS_WRITE:
            os.fchmod(fd, mode & ~_OTHERS_WRITE)
    finally:
        os.close(fd)


def wal_path(path: Path) -> Path:
    """Return the path of SQLite's write-ahead log."""
    return path.with_name(f"{path.name}-wal")


def check_room(log: Path, room_bytes: int) -> None:
    """Test for free space by appending zeros to a write-ahead log and removing them again.

    Nobody may write to the log during the call. Unlike ``statvfs``, this test respects quotas and
    reserved blocks. If the process dies halfway, SQLite ignores the zeros as an invalid frame.

    Raises:
        OSError: the file cannot grow by ``room_bytes``.
    """
    with log.open("r+b", buffering=0) as file:
        size = file.seek(0, os.SEEK_END)
        try:
            while room_bytes:
                room_bytes -= file.write(bytes(room_bytes))
        finally:
            file.truncate(size)


def make_directory(directory: Path) -> None:
    """Create the state file's directory, but not its parents, so that a typo is refused.

    Raises:
        ConfigError: the parent directory is missing.
        OSError: the directory cannot be created.
    """
    try:
        directory.mkdir(mode=0o700, exist_ok=True)
    except FileNotFoundError:
        raise ConfigError(
            f"--db-prefix: there is no directory {directory.parent}; correct the path, or create it"
        ) from None


@contextmanager
def new_file(path: Path) -> Iterator[Path]:
    """Yield a temporary file to be written, which gets the name ``path`` once it is complete.

    ``path`` therefore never names an unfinished file, and an empty file there means that content
    was lost. If another process creates ``path`` first, its file is kept.

    Raises:
        OSError: the file cannot be created.
    """
    new = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        make_private(new)
        yield new
        try:
            path.hardlink_to(new)
        except FileExistsError:
            return
        except OSError:  # a file system without hard links
            new.rename(path)
        sync_directory(path.parent)
    finally:
        new.unlink(missing_ok=True)


def file_at(path: Path) -> tuple[int, int]:
    """Return the device and inode of the file at ``path``. Raises OSError."""
    found = path.stat()
    return found.st_dev, found.st_ino
