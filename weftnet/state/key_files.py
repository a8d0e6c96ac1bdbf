"""The files that hold a host's key and its member list, next to the state file.

    <db-prefix>host.key        this host's private key
    <db-prefix>members         the signed member list, and the hashes of this host's invite tokens
    <db-prefix>root-ID.key     a network's root key, until the user moves it off this host
    <db-prefix>next.key        the key that replaces a revoked one, while this host joins again
    <db-prefix>shared          the options that all hosts share, as this host last ran with them

Only root can read the files. They are kept outside the state file for two reasons. During an
upgrade, the standby node that will replace the running node must read them while the running node
has the state file locked. And the preceding release must still be able to open the state file after
a rollback.

Ref: docs/reference/host.md#host-keys.
"""

from __future__ import annotations

import os
from pathlib import Path

from weftnet.base.errors import ConfigError, WriteError
from weftnet.base.files import replace_file, sync_directory
from weftnet.state.file import make_directory


class KeyFiles:
    """The files of the node with this ``--db-prefix``."""

    def __init__(self, db_prefix: str) -> None:
        self.db_prefix = db_prefix
        self.key = Path(f"{db_prefix}host.key")
        self.members = Path(f"{db_prefix}members")
        self.next_key = Path(f"{db_prefix}next.key")
        self.shared = Path(f"{db_prefix}shared")

    def root(self, network: bytes) -> Path:
        """Return the path of the root key with this public key."""
        return Path(f"{self.db_prefix}root-{network[:4].hex()}.key")

    def roots(self) -> list[Path]:
        """List the root keys that are on this host."""
        stem = self.key.name.removesuffix("host.key")
        found = self.key.parent.glob("*root-????????.key")
        return sorted(each for each in found if each.name.startswith(f"{stem}root-"))

    @property
    def has_list(self) -> bool:
        """True if the host has a member list."""
        return os.path.lexists(self.members)

    def remove(self) -> None:
        """Remove the member list and the host key. Raises ConfigError.

        Root keys are kept, because the network's other hosts may still need them.
        """
        for path in (self.next_key, self.members, self.key):
            remove(path)


def read(path: Path) -> bytes | None:
    """Return a file's content; None if it is missing. Raises ConfigError."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as err:
        raise ConfigError(f"--db-prefix: cannot read {path}: {err.strerror}") from err


def write(path: Path, content: bytes) -> None:
    """Create or replace a file, durably. Raises ConfigError."""
    try:
        make_directory(path.parent)
        replace_file(path, content)
    except OSError as err:
        raise WriteError(f"--db-prefix: cannot write {path}: {err.strerror}") from err


def remove(path: Path) -> None:
    """Remove a file if it is there, durably. Raises ConfigError."""
    try:
        if os.path.lexists(path):
            path.unlink(missing_ok=True)
            sync_directory(path.parent)
    except OSError as err:
        raise WriteError(f"--db-prefix: cannot remove {path}: {err.strerror}") from err
