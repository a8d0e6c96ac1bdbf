"""Records whether a node may run unencrypted, in empty files next to the state file.

    <db-prefix>encrypted      the node last ran with a password or host keys
    <db-prefix>locked         the node has never been launched with --no-password

The records are kept outside the state file for two reasons. A standby node, which waits to replace
the running node, cannot open the state file. And an operator moves a damaged state file away, which
must not lose a record.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import ClassVar

from weftnet.base.errors import WriteError
from weftnet.base.files import sync_directory
from weftnet.state.file import make_directory, make_private


class _Record:
    """A record of the node with this ``--db-prefix``."""

    _NAME: ClassVar[str]

    def __init__(self, db_prefix: str) -> None:
        self.path = Path(f"{db_prefix}{self._NAME}")

    def exists(self) -> bool:
        """Return whether the record exists."""
        return os.path.lexists(self.path)

    def save(self, exists: bool) -> None:
        """Create or remove the record, durably.

        Raises:
            ConfigError: the disk refuses the change.
        """
        if exists == self.exists():
            return
        try:
            if exists:
                make_directory(self.path.parent)
                make_private(self.path)
            else:
                self.path.unlink()
            sync_directory(self.path.parent)
        except OSError as err:
            raise WriteError(f"--db-prefix: cannot write {self.path}: {err.strerror}") from err


class PasswordRecord(_Record):
    """The record that a node last ran with a password or host keys."""

    _NAME = "encrypted"


class LockRecord(_Record):
    """The record that nobody has chosen to run a node unencrypted.

    A node writes it at its first start. State without this record is therefore that of a node which
    was launched with ``--no-password``, or which a release before 0.7 has created.
    """

    _NAME = "locked"


#: All kinds of records.
RECORDS = (PasswordRecord, LockRecord)
