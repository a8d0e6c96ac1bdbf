"""A file that the next process of this boot has to find up to date, even on a full disk.

The rules in the kernel outlast a process. If the next one cannot reach the API server, it replaces
them by what was saved. An outdated file would then take a denial back.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from weftnet.base.files import replace_file


class SavedFile:
    """The file at ``path``. Its substitute in memory is named after ``socket``, next to it."""

    def __init__(self, path: Path, socket: Path | None = None) -> None:
        self._path = path
        self._substitute = path if socket is None else Path(f"{socket}.{path.name}")

    @property
    def current(self) -> Path:
        """The path that was written last."""
        return self._substitute if os.path.lexists(self._substitute) else self._path

    def replace(self, content: bytes) -> OSError | None:
        """Write the file, or else its substitute; return the disk's error in that case. Blocks.

        Raises:
            OSError: neither can be written. Both are removed then, if that is possible.
        """
        try:
            replace_file(self._path, content)
        except OSError as err:
            try:
                replace_file(self._substitute, content)
            except OSError:
                for path in (self._path, self._substitute):
                    with suppress(OSError):
                        path.unlink()
                raise
            return err
        if self.current != self._path:
            self._substitute.unlink()
        return None
