"""Records that a node last ran with a password or host keys, in the file ``<db-prefix>encrypted``.

The file is empty, and only its existence matters. The record is kept outside the state file for two
reasons. A standby node, which waits to replace the running node, cannot open the state file. And an
operator moves a damaged state file away, which must not lose the record. Earlier releases ignore
the record.
"""

from __future__ import annotations

import os
from pathlib import Path

from weftnet.base.errors import WriteError
from weftnet.base.files import sync_directory
from weftnet.state.file import make_directory, make_private


class PasswordRecord:
    """The record of the node with this ``--db-prefix``."""

    def __init__(self, db_prefix: str) -> None:
        self.path = Path(f"{db_prefix}encrypted")

    def exists(self) -> bool:
        """Return whether the node encrypted when it last ran."""
        return os.path.lexists(self.path)

    def save(self, has_password: bool) -> None:
        """Create or remove the record, durably.

        Raises:
            ConfigError: the disk refuses the change.
        """
        if has_password == self.exists():
            return
        try:
            if has_password:
                make_directory(self.path.parent)
                make_private(self.path)
            else:
                self.path.unlink()
            sync_directory(self.path.parent)
        except OSError as err:
            raise WriteError(f"--db-prefix: cannot write {self.path}: {err.strerror}") from err
