"""Defines the state file's SQLite tables, and opens the file for writing or as a copy in memory.

    setting     key TEXT, value TEXT      keys such as "name", "running" and "installation";
                                          "neighbours" (one line of name and IP:port for each);
                                          for IPAM: "ipam_name", "ipam_range";
                                          for the take-over from Weave Net: "adopted", "adopting"
    peer        position, text            the configured peers, in the order given
    ipam_ring   token, peer, version, free    the IPAM ring: which peer owns which addresses
    ipam_seed   position, peer            the peers that initialised the ring
    ipam_owned  address, prefix_len, ident, is_container, position    addresses in use, in order
    attachment  container, ifname, ...    the containers' interfaces, with bridge and addresses

The format has a version. A file of an earlier release is migrated step by step, in one transaction,
when it is opened. A file of a newer release, a damaged one and one of another program are refused
and left untouched: without its state, a node could allocate an address twice.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.linux.lock_holder import in_use_message
from weftnet.state.file import (
    BOLT_START_LEN,
    is_bolt,
    make_directory,
    make_private,
    new_file,
    wal_path,
)

#: "WEFT", in the file's header.
APPLICATION_ID: Final = 0x57454654

#: The statements that migrate each format to the next. A released step never changes; new steps are
#: added at the end.
_STEPS: Final = (
    (
        "CREATE TABLE setting (key TEXT PRIMARY KEY, value TEXT NOT NULL) STRICT",
        "CREATE TABLE peer (position INTEGER PRIMARY KEY, text TEXT NOT NULL UNIQUE) STRICT",
    ),
    (
        (
            "CREATE TABLE ipam_ring (token INTEGER PRIMARY KEY, peer INTEGER NOT NULL, "
            "version INTEGER NOT NULL, free INTEGER NOT NULL) STRICT"
        ),
        "CREATE TABLE ipam_seed (position INTEGER PRIMARY KEY, peer INTEGER NOT NULL) STRICT",
        (
            "CREATE TABLE ipam_owned (address INTEGER PRIMARY KEY, prefix_len INTEGER NOT NULL, "
            "ident TEXT NOT NULL, is_container INTEGER NOT NULL, position INTEGER NOT NULL) STRICT"
        ),
    ),
    (
        (
            "CREATE TABLE attachment (container TEXT NOT NULL, ifname TEXT NOT NULL, "
            "ident TEXT NOT NULL, network TEXT NOT NULL, bridge TEXT NOT NULL, "
            "host_ifname TEXT NOT NULL, mac TEXT NOT NULL, mtu INTEGER NOT NULL, "
            "hairpin INTEGER NOT NULL, multicast_route INTEGER NOT NULL, "
            "addresses TEXT NOT NULL, routes TEXT NOT NULL, netns TEXT NOT NULL, "
            "netns_device INTEGER NOT NULL, netns_inode INTEGER NOT NULL, label TEXT NOT NULL, "
            "memo TEXT NOT NULL, made_at_s REAL NOT NULL, under_way TEXT, "
            "PRIMARY KEY (container, ifname)) STRICT, WITHOUT ROWID"
        ),
    ),
)
SCHEMA_VERSION: Final = len(_STEPS)
#: Text replacements that remove STRICT from the end of a CREATE TABLE statement.
_REPLACED: Final = ((") STRICT, WITHOUT", ") WITHOUT"), (") STRICT", ")"))


class StateInUseError(ConfigError):
    """A state file that another process has open."""


class StateAccessError(ConfigError):
    """A state file that the disk does not let this process open; ``reason`` is the disk's error."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(f"--db-prefix: cannot open {path}: {reason}")
        self.reason = reason


#: This setting marks a file on which no node has run yet.
NEW: Final = "new"
#: This setting marks the file of a backup, until the restored node has caught up with its peers.
RESTORED: Final = "restored"


def create(path: Path) -> None:
    """Create the file, with the setting :data:`NEW`, and its directory if they are missing.

    Raises:
        ConfigError: the file cannot be created, or is empty.
    """
    with _translate_errors(path):
        if not path.exists():
            make_directory(path.parent)
            with new_file(path) as made, closing(_connect(made)) as connection:
                _migrate(connection, 0)
                connection.execute("INSERT INTO setting (key, value) VALUES (?, '')", (NEW,))
        elif path.stat().st_size == 0:
            and_wal = f" and {wal_path(path).name}" if wal_path(path).exists() else ""
            raise ConfigError(
                f"--db-prefix: {path} is empty: this node's state is lost; "
                f"move it{and_wal} away to start afresh"
            )


def open_writable(path: Path, held: ExitStack) -> sqlite3.Connection:
    """Open, lock and migrate the file; closing ``held`` closes and unlocks it.

    Raises:
        StateAccessError: the file cannot be opened for writing. It may still be readable.
        ConfigError: the file is in use, damaged, of a newer release or of another program.
    """
    with _translate_errors(path), ExitStack() as undo:
        make_private(path)
        connection = undo.enter_context(closing(_connect(path)))
        # Set the exclusive mode first. SQLite then needs no shared-memory file, and keeps other
        # processes out.
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        version = _check(connection, path)
        connection.execute("PRAGMA synchronous = FULL")
        _migrate(connection, version)
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("BEGIN IMMEDIATE")  # fails now if another process has the file
        connection.execute("COMMIT")
        held.push(undo.pop_all())
    return connection


def open_copy(path: Path, held: ExitStack) -> sqlite3.Connection:
    """Read the file into memory without writing to its disk, and migrate that copy.

    Until ``held`` is closed, no other process can open the file for writing.

    Raises:
        ConfigError: the file cannot be read, or is refused as by :func:`open_writable`.
    """
    # SQLite can read a write-ahead log without a shared-memory file only in exclusive mode. That
    # mode's lock needs write access, so use the VFS "unix-none", which takes no locks. If there is
    # no log, open the file as immutable, because SQLite would otherwise create a log.
    # Ref: sqlite.org, "Write-Ahead Logging", sections 5 and 8.
    access = "mode=ro&vfs=unix-none" if wal_path(path).exists() else "immutable=1"
    with _translate_errors(path), ExitStack() as undo:
        lock = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        undo.callback(os.close, lock)
        copy = undo.enter_context(closing(_connect(":memory:")))
        fcntl.lockf(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        with closing(_connect(f"{path.as_uri()}?{access}", uri=True)) as original:
            original.execute("PRAGMA locking_mode = EXCLUSIVE")
            original.backup(copy)
        # Lock again: closing any descriptor of a file releases all the process's locks
        # on that file.
        fcntl.lockf(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        _migrate(copy, _check(copy, path))
        held.push(undo.pop_all())
    return copy


def _connect(name: Path | str, *, uri: bool = False) -> sqlite3.Connection:
    return sqlite3.connect(name, timeout=0, check_same_thread=False, isolation_level=None, uri=uri)


@contextmanager
def _translate_errors(path: Path) -> Iterator[None]:
    """Translate the OS and SQLite errors from opening the state file into ConfigError."""
    try:
        yield
    except BlockingIOError as err:
        raise StateInUseError(f"--db-prefix: {in_use_message(path)}") from err
    except OSError as err:
        raise StateAccessError(path, err.strerror or str(err)) from err
    except sqlite3.OperationalError as err:
        if err.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
            raise StateInUseError(f"--db-prefix: {in_use_message(path)}") from err
        raise StateAccessError(path, str(err)) from err
    # UnicodeDecodeError arises if SQLite's error message quotes bytes of a damaged file.
    except (sqlite3.DatabaseError, UnicodeDecodeError) as err:
        with path.open("rb") as file:
            is_weave_file = is_bolt(file.read(BOLT_START_LEN))
        if is_weave_file:
            raise ConfigError(
                f"--db-prefix: {path} belongs to Weave Net; launch with --adopt to take "
                "over its content, or choose another prefix"
            ) from err
        raise ConfigError(
            f"--db-prefix: {path} is damaged or not a state file ({err}); move it away "
            "to start afresh"
        ) from err


def _check(connection: sqlite3.Connection, path: Path) -> int:
    """Check the file and return its format version, or 0 if the file is empty."""
    # These three values are in the file's header, so SQLite parses no table definition for them.
    application, version, tables = (
        connection.execute(f"PRAGMA {name}").fetchone()[0]
        for name in ("application_id", "user_version", "schema_version")
    )
    if application == tables == 0:
        return 0
    if application != APPLICATION_ID:
        raise ConfigError(f"--db-prefix: {path} belongs to another program; choose another prefix")
    if not 1 <= version <= SCHEMA_VERSION:
        raise ConfigError(
            f"--db-prefix: {path} has format {version}, this release knows "
            f"{SCHEMA_VERSION}; use the release that wrote it"
        )
    if not supports_strict():
        drop_strict(connection)
    (result,) = connection.execute("PRAGMA quick_check(1)").fetchone()
    if result != "ok":
        raise ConfigError(
            f"--db-prefix: {path} is damaged ({result}); move it away to start afresh"
        )
    return int(version)


def _migrate(connection: sqlite3.Connection, version: int) -> None:
    """Migrate the tables of an older format in one transaction."""
    if version == SCHEMA_VERSION:
        return
    connection.execute("BEGIN IMMEDIATE")
    for step in _STEPS[version:]:
        for statement in step:
            connection.execute(statement if supports_strict() else without_strict(statement))
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
    connection.execute("COMMIT")


def supports_strict() -> bool:
    """Return whether this SQLite supports STRICT tables.

    Tables are STRICT where SQLite supports that, because the integrity check then also finds values
    of the wrong type. A file may move to a machine with an older SQLite, which cannot parse STRICT.
    There, :func:`drop_strict` first rewrites the table definitions. This is safe because both kinds
    of table store their rows in the same way.

    Ref: sqlite.org, "STRICT Tables", section 4, and "ALTER TABLE", section 7.
    """
    return sqlite3.sqlite_version_info >= (3, 37)


def without_strict(definition: str) -> str:
    """Remove STRICT from a CREATE TABLE statement."""
    for old, new in _REPLACED:
        definition = definition.replace(old, new)
    return definition


def drop_strict(connection: sqlite3.Connection) -> None:
    """Rewrite the definitions of all STRICT tables, in one transaction."""
    execute = connection.execute
    execute("PRAGMA writable_schema = ON")  # also makes SQLite ignore what it cannot parse
    execute("BEGIN IMMEDIATE")
    changed = execute(
        "UPDATE sqlite_master SET sql = replace(replace(sql, ?, ?), ?, ?) WHERE instr(sql, ?)",
        (*_REPLACED[0], *_REPLACED[1], _REPLACED[1][0]),
    ).rowcount
    if changed:
        (version,) = execute("PRAGMA schema_version").fetchone()
        execute(f"PRAGMA schema_version = {version + 1}")  # makes SQLite read them again
    execute("COMMIT")
    execute("PRAGMA writable_schema = OFF")
