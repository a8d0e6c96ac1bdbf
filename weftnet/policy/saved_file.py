"""A state file that stays up to date across a restart of the process, even if the disk is full.

The policy rules stay in the kernel when the process ends. If the next process cannot reach the API
server, it replaces them with rules computed from the saved file. An outdated file could then allow
connections that were already denied. So if the disk refuses a write, the content goes to a
*substitute* file in the directory of the control socket, which is normally in memory (``/run``).
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from weftnet.base.files import replace_file


class SavedFile:
    """The file at ``path``, with a substitute at ``<socket>.<name of the file>``."""

    def __init__(self, path: Path, socket: Path | None = None) -> None:
        self._path = path
        self._substitute = path if socket is None else Path(f"{socket}.{path.name}")

    @property
    def current(self) -> Path:
        """The path that was written last."""
        return self._substitute if os.path.lexists(self._substitute) else self._path

    def replace(self, content: bytes) -> OSError | None:
        """Write the file, and return None. Blocks.

        If that fails, write the substitute instead, and return the error of the first attempt.

        Raises:
            OSError: neither file can be written. Both outdated files are then removed, if possible.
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
