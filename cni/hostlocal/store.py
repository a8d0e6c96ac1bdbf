r"""This module keeps host-local's addresses in a directory, in the reference plugin's format.

    <address>                 "<container id>\r\n<interface>", created exclusively, mode 0600
    last_reserved_ip.<set>    the last address allocated from that set
    lock                      flock'ed while addresses are allocated or released

An empty address file comes from a plugin that died between creating the file and writing to it.
Once such a file is a minute old, we assume that no plugin will write to it, and the address counts
as free.

The methods block, but only briefly.

Ref: docs/protocol/cni.md#host-local.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from weftnet.cni.fields import Address
from weftnet.cni.hostlocal.config import parse_address

_SEPARATOR: Final = "\r\n"
_EMPTY_AGE_S: Final = 60
_CONTENT_LEN_MAX: Final = 1024
#: Maximum number of files in a directory that is still read in the event loop's thread.
_QUICK_FILES_MAX: Final = 64
_LAST: Final = "last_reserved_ip."


class WouldBlockError(Exception):
    """The operation would block, and the caller asked not to wait."""


class HostLocalStore:
    """An open, locked directory of addresses. Methods raise OSError if a file cannot be used."""

    def __init__(
        self, directory: Path, lock_fd: int, clock: Callable[[], float] = time.time
    ) -> None:
        self._directory = directory
        self._prefix = f"{directory}/"
        self._lock_fd = lock_fd
        self._clock = clock

    @classmethod
    def open(cls, directory: Path, *, wait: bool = True) -> Self:
        """Open the directory, which is created if it is missing, and wait for its lock.

        Raises:
            OSError: the directory cannot be created, or its lock cannot be opened.
            WouldBlockError: ``wait`` is False, and another process has the lock, or there are many
                files to read.
        """
        lock = f"{directory}/lock"
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        try:
            fd = os.open(lock, flags, 0o644)
        except FileNotFoundError:
            directory.mkdir(mode=0o755, parents=True, exist_ok=True)
            fd = os.open(lock, flags, 0o644)
        try:
            if not wait and len(os.listdir(directory)) > _QUICK_FILES_MAX:  # noqa: PTH208
                raise WouldBlockError
            fcntl.flock(fd, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        except BlockingIOError as err:
            os.close(fd)
            raise WouldBlockError from err
        except BaseException:
            os.close(fd)
            raise
        return cls(directory, fd)

    @classmethod
    def open_existing(cls, directory: Path, *, wait: bool = True) -> Self | None:
        """Open the directory as :meth:`open` does; return None if it does not exist."""
        return cls.open(directory, wait=wait) if directory.is_dir() else None

    def close(self) -> None:
        """Unlock the directory."""
        os.close(self._lock_fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def reserve(self, container_id: str, ifname: str, address: Address, set_index: int) -> bool:
        """Allocate the address to the interface; return False if the address is taken."""
        path = f"{self._prefix}{address}"
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        try:
            fd = os.open(path, flags, 0o600)
        except FileExistsError:
            if not self._is_abandoned(path):
                return False
            os.unlink(path)  # noqa: PTH108 - this is called for every address tried
            fd = os.open(path, flags, 0o600)
        try:
            os.write(fd, _owner(container_id, ifname).encode())
        except OSError:
            os.unlink(path)  # noqa: PTH108
            raise
        finally:
            os.close(fd)
        self._store_last(set_index, address)
        return True

    def _is_abandoned(self, path: str) -> bool:
        found = os.stat(path, follow_symlinks=False)  # noqa: PTH116
        return found.st_size == 0 and self._clock() - found.st_mtime > _EMPTY_AGE_S

    def _store_last(self, set_index: int, address: Address) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        fd = os.open(f"{self._prefix}{_LAST}{set_index}", flags, 0o600)
        try:
            os.write(fd, str(address).encode())
        finally:
            os.close(fd)

    def last_reserved(self, set_index: int) -> Address | None:
        """Return the last address allocated from a set, or None."""
        try:
            return parse_address(self._read(f"{_LAST}{set_index}"))
        except FileNotFoundError:
            return None

    def _read(self, name: str) -> str:
        fd = os.open(f"{self._prefix}{name}", os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
        try:
            return os.read(fd, _CONTENT_LEN_MAX).decode(errors="replace").strip()
        finally:
            os.close(fd)

    def records(self) -> Iterator[tuple[str, str, str]]:
        """Yield file name, container id and interface (or "") of every allocated address."""
        for name in os.listdir(self._directory):  # noqa: PTH208 - names are all we want
            if name[0] not in "0123456789abcdef:" or parse_address(name) is None:
                continue  # the quick first test skips "lock" and "last_reserved_ip.0"
            try:
                content = self._read(name)
            except OSError:
                continue  # the file is gone by now, or is not a regular one
            container_id, _, ifname = content.partition("\n")
            yield name, container_id.strip(), ifname.strip()

    def names_of(self, container_id: str, ifname: str) -> list[str]:
        """Return the names of an interface's address files.

        If there are none, return the container's files in the old format, which names no interface.
        """
        found = list(self.records())
        exact = [name for name, owner, inner in found if (owner, inner) == (container_id, ifname)]
        return exact or [
            name for name, owner, inner in found if (owner, inner) == (container_id, "")
        ]

    def release(self, container_id: str, ifname: str) -> None:
        """Release every address of an interface, if it has any."""
        self.remove(self.names_of(container_id, ifname))

    def remove(self, names: list[str]) -> None:
        """Delete address files by their names."""
        for name in names:
            Path(self._directory, name).unlink(missing_ok=True)

    def is_free(self, address: Address) -> bool:
        """Return whether the address is free."""
        try:
            return self._is_abandoned(f"{self._prefix}{address}")
        except FileNotFoundError:
            return True


def _owner(container_id: str, ifname: str) -> str:
    return f"{container_id}{_SEPARATOR}{ifname}"
