"""Waits for files to appear, change or disappear, using inotify.

inotify watches only directories that exist. So a path is watched through its nearest existing
ancestor. That ancestor may change, so the caller passes its paths again after each wake-up.

Ref: inotify(7).
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import anyio

from weftnet.linux import uapi

_MASK: Final = (
    uapi.IN_CLOSE_WRITE
    | uapi.IN_MOVED_FROM
    | uapi.IN_MOVED_TO
    | uapi.IN_CREATE
    | uapi.IN_DELETE
    | uapi.IN_DELETE_SELF
    | uapi.IN_ONLYDIR
)
#: struct inotify_event: watch, mask, cookie, length of the name that follows.
_EVENT: Final = struct.Struct("iIII")
_READ_LEN: Final = 1 << 16
#: The polling interval if the kernel refuses a watch, as it does at the user's inotify limit.
BLIND_POLL_S: Final = 1.0

_libc: Final = ctypes.CDLL(None, use_errno=True)


class PathWatch:
    """A watch for a set of paths. It may wake up without a change, but misses none."""

    def __init__(self) -> None:
        self._fd = -1
        #: By watch descriptor, the watched paths in that directory, by name. An empty dictionary
        #: means that all files of the directory are watched.
        self._names: dict[int, dict[bytes, Path]] = {}
        self._deleted: set[Path] = set()
        self._blind = False

    def watch(self, paths: Iterable[Path]) -> None:
        """Replace the watched paths. Call this before reading the files, to miss no change."""
        if self._fd < 0:
            self._fd = _libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
        self._blind = self._fd < 0
        if self._blind:
            return
        old, self._names = self._names, {}
        self._deleted.clear()
        for path in paths:
            self._add(path)
        for watch in old.keys() - self._names.keys():
            _libc.inotify_rm_watch(self._fd, watch)

    def watch_arrivals(self, directory: Path) -> None:
        """Watch only for files that are renamed into ``directory``, which must exist."""
        self.watch(())
        watch = _libc.inotify_add_watch(self._fd, os.fsencode(directory), uapi.IN_MOVED_TO)
        self._names, self._blind = {watch: {}}, watch < 0

    def _add(self, path: Path) -> None:
        """Watch the parent of ``path``. If the parent is missing, watch for it to appear."""
        if path == path.parent:
            return
        if not self._add_in_parent(path):
            self._add(path.parent)
            self._add_in_parent(path)  # the parent may have appeared meanwhile

    def _add_in_parent(self, path: Path) -> bool:
        watch = _libc.inotify_add_watch(self._fd, os.fsencode(path.parent), _MASK)
        if watch >= 0:
            self._names.setdefault(watch, {})[os.fsencode(path.name)] = path
        elif not isinstance(OSError(ctypes.get_errno(), ""), FileNotFoundError):
            self._blind = True
        return bool(watch >= 0)

    async def wait(self) -> None:
        """Wait until one of the paths may have changed."""
        if self._fd < 0:
            await anyio.sleep(BLIND_POLL_S)
            return
        with anyio.move_on_after(BLIND_POLL_S if self._blind else None):
            while not self._changed():
                await anyio.wait_readable(self._fd)

    def deleted(self) -> set[Path]:
        """Return the paths deleted since :meth:`watch`. The call consumes any pending wake-up."""
        if self._fd >= 0:
            self._changed()
        return set(self._deleted)

    def _changed(self) -> bool:
        try:
            events = os.read(self._fd, _READ_LEN)
        except BlockingIOError:
            return False
        offset, changed = 0, False
        while offset < len(events):
            watch, mask, _, length = _EVENT.unpack_from(events, offset)
            offset += _EVENT.size + length
            name = events[offset - length : offset].rstrip(b"\0")
            names = self._names.get(watch)
            if names is None and mask & uapi.IN_IGNORED:
                continue  # the kernel confirms that watch() has removed a watch
            if not name or (names is not None and (not names or name in names)):
                changed = True
            if mask & uapi.IN_DELETE and names and name in names:
                self._deleted.add(names[name])
        return changed

    def close(self) -> None:
        """End the watch."""
        if self._fd >= 0:
            os.close(self._fd)
        self._fd, self._names = -1, {}
