"""The node's persistent state, in one SQLite file.

The file is ``<db-prefix>data.db``, accessible to root only. A change is durable (write-ahead log,
full sync) before the method that makes it returns, so callers may acknowledge it. The file is
locked for as long as it is open: two control processes never share one. A file that is damaged or
belongs to another program is refused and left untouched; this module never resets a file.

    setting     key TEXT, value TEXT      "name", "running", "neighbours" (name and IP:port of each,
                                          a line each); of IPAM: "ipam_name", "ipam_range";
                                          of Weave Net's state: "adopted", "adopting"
    peer        position, text            the user's peers, in the order given
    ipam_ring   token, peer, version, free    the ring as this node knows it
    ipam_seed   position, peer            the peers that seeded the ring
    ipam_owned  address, prefix_len, ident, is_container, position    addresses in use, in order
    attachment  container, ifname, ...    the containers' interfaces, with bridge and addresses

The format has a version. A file of an earlier release is migrated step by step, in one transaction,
when it is opened; a file of a newer release is refused. IPAM's tables are read and written by
:mod:`weftnet.ipam.database`, the last one by :mod:`weftnet.containers.records`. Settings with a
common prefix are a :class:`weftnet.state.table.Table`.

Source of truth: docs/operate/service.md#start-and-stop (stored peers, restart marker),
docs/protocol/addresses.md#stored-state.
"""

from __future__ import annotations

import json
import logging
import sqlite3
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, Self

from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.linux.lock_holder import in_use_message
from weftnet.state.file import (
    BOLT_START_LEN,
    file_at,
    is_bolt,
    make_directory,
    make_private,
    new_file,
    wal_path,
)

log = logging.getLogger(__name__)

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
#: Stores a setting; the parameters are its key and value.
SET_SETTING: Final = (
    "INSERT INTO setting (key, value) VALUES (?, ?) "
    "ON CONFLICT (key) DO UPDATE SET value = excluded.value"
)

#: The setting of a file that a command has made for a node that has not run yet.
_NEW: Final = "new"
#: The time after which a disk counts as stalled; a disk that is only busy responds sooner.
STALL_S: Final = 5.0
_STEP_S: Final = 0.5
#: The texts to replace at the end of a definition, and their replacements.
_REPLACED: Final = ((") STRICT, WITHOUT", ") WITHOUT"), (") STRICT", ")"))


class StateInUseError(ConfigError):
    """A state file that another process has open."""


class StateWriteError(ConfigError):
    """A change that was not made: the disk refused it (full, read-only), or the file is gone."""


def state_path(prefix: str) -> Path:
    """Return the path of the state file for a ``--db-prefix``."""
    return Path(f"{prefix}data.db")


class DiskStalledError(Exception):
    """A disk that does not respond; the text says for how long."""


class DiskWatch:
    """The lock of a file, with a timer for its disk. Methods may be called from any thread.

    A broken disk or an unreachable storage network often reports no error: the system call never
    returns, cannot be interrupted, and its caller keeps the file's lock. That caller waits until
    the disk responds again. All others get an error after a few seconds, which names the cause.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._since_s: float | None = None
        self._logged = False

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the lock of the file.

        Raises:
            DiskStalledError: another caller is blocked on the disk.
        """
        while not self._lock.acquire(timeout=_STEP_S):
            if (reason := self.stall_reason()) is not None:
                raise DiskStalledError(reason)
        try:
            with self.timed():
                yield
        finally:
            self._lock.release()

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Measure how long the disk takes."""
        self._since_s = begun_s = time.monotonic()
        try:
            yield
        finally:
            self._since_s = None
            if self._logged:
                self._logged = False
                took_s = round(time.monotonic() - begun_s, 1)
                log.warning("disk responds again", extra=kv(file=str(self._path), took_s=took_s))

    def stall_reason(self) -> str | None:
        """Return why callers have to wait for the file; None if the disk responds."""
        since_s = self._since_s
        if since_s is None or (waited_s := time.monotonic() - since_s) < STALL_S:
            return None
        if not self._logged:
            self._logged = True
            log.error("disk not responding", extra=kv(file=str(self._path)))
        return f"the disk has not responded for {waited_s:.0f} s"


@contextmanager
def log_if_slow(path: Path) -> Iterator[None]:
    """Log an error if opening a file takes long; no other message would show the cause."""
    fields = kv(file=str(path))
    timer = threading.Timer(STALL_S, log.error, ("disk not responding",), {"extra": fields})
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


class StateStore:
    """An open state file. Methods may be called from any thread; concurrent calls wait."""

    def __init__(self, connection: sqlite3.Connection, path: Path, file: tuple[int, int]) -> None:
        """Use an open connection; ``file`` is the device and inode of the opened file."""
        self._connection = connection
        self._disk = DiskWatch(path)
        self._file = file
        self.path = path
        #: Whether no node has run on the file yet.
        self.is_new = False

    @classmethod
    def open(cls, prefix: str) -> Self:
        """Open the state file; create it and its directory if they are missing.

        Raises:
            ConfigError: the file cannot be opened, is in use, damaged, or of another program.
        """
        path = state_path(prefix)
        if not path.is_absolute():
            raise ConfigError(f'--db-prefix: "{prefix}" is not an absolute path')
        with log_if_slow(path):
            return cls._open(path)

    @classmethod
    def _open(cls, path: Path) -> Self:
        try:
            make_directory(path.parent)
            if is_new := not path.exists():
                with new_file(path) as made:
                    _write_tables(made)
            elif path.stat().st_size == 0:
                rest = f" and {wal_path(path).name}" if wal_path(path).exists() else ""
                raise ConfigError(
                    f"--db-prefix: {path} is empty: this node's state is lost; "
                    f"move it{rest} away to start afresh"
                )
            make_private(path)
            file = file_at(path)
            connection = sqlite3.connect(
                path, timeout=0, check_same_thread=False, isolation_level=None
            )
        except (OSError, sqlite3.Error) as err:
            reason = err.strerror if isinstance(err, OSError) else str(err)
            raise ConfigError(f"--db-prefix: cannot open {path}: {reason}") from err
        store = cls(connection, path, file)
        try:
            store._prepare()
            store.is_new = is_new or store.setting(_NEW) is not None
        except BaseException:
            connection.close()
            raise
        return store

    def close(self) -> None:
        """Close and unlock the file."""
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def set_new(self, *, is_new: bool) -> None:
        """Set whether a new file is still new at the next :meth:`open`. Raises ConfigError."""
        if self.is_new and is_new:
            self.set_setting(_NEW, "")
        elif self.is_new:
            self.forget_setting(_NEW)

    # --- identity --------------------------------------------------------------------------------

    def name(self) -> PeerName | None:
        """Return the peer name that this node had last; None if it never had one.

        Raises:
            ConfigError: the stored text is not a peer name.
        """
        text = self.setting("name")
        try:
            return None if text is None else PeerName.parse(text)
        except ValueError as err:
            raise ConfigError(f"--db-prefix: {self.path} is damaged: {err}") from err

    def set_name(self, name: PeerName) -> None:
        """Store the peer name."""
        with self.change() as connection:
            put_name(connection, name)

    # --- the user's peers ------------------------------------------------------------------------

    def peers(self) -> list[str]:
        """List the user's peers as given, in order."""
        return [str(text) for (text,) in self.rows("SELECT text FROM peer ORDER BY position")]

    def set_peers(self, texts: Iterable[str]) -> None:
        """Replace the user's peers.

        Raises:
            ConfigError: the disk refuses the write; nothing was changed.
        """
        with self.change() as connection:
            put_peers(connection, texts)

    def neighbours(self) -> dict[PeerName, str]:
        """Return the last addresses of this node's neighbours, as ``IP:port``."""
        return dict(self._named_addresses("neighbours"))

    def set_neighbours(self, addrs: Mapping[PeerName, str]) -> None:
        """Store the addresses of this node's neighbours.

        Raises:
            ConfigError: the disk refuses the write; nothing was changed.
        """
        self.set_setting("neighbours", "\n".join(f"{name} {addr}" for name, addr in addrs.items()))

    def peer_addresses(self, key: str) -> dict[str, PeerName]:
        """Return a setting that has the peer at each of some ``IP:port``."""
        return {addr: name for name, addr in self._named_addresses(key)}

    def set_peer_addresses(self, key: str, peers: Mapping[str, PeerName]) -> None:
        """Store the peer at each of some ``IP:port``. Raises ConfigError."""
        self.set_setting(key, "\n".join(f"{name} {addr}" for addr, name in peers.items()))

    def _named_addresses(self, key: str) -> Iterator[tuple[PeerName, str]]:
        for line in (self.setting(key) or "").splitlines():
            name, _, addr = line.partition(" ")
            with suppress(ValueError):  # a damaged line is skipped: the node can start without it
                yield PeerName.parse(name), addr

    # --- restart marker --------------------------------------------------------------------------

    def crashed(self) -> bool:
        """Return whether the previous run ended without a clean shutdown."""
        return self.setting("running") is not None

    def begin_run(self, given: Iterable[str] = ()) -> None:
        """Mark a run as begun, and store the peers given on its command line."""
        self.set_setting("running", json.dumps(list(given)))

    def given(self) -> list[str]:
        """Return the command-line peers of a run that did not shut down cleanly, if any."""
        found = json.loads(self.setting("running") or "[]")
        return found if isinstance(found, list) else []

    def end_run(self) -> None:
        """Mark the run as shut down cleanly."""
        self.forget_setting("running")

    # --- for the owners of other tables ----------------------------------------------------------

    def setting(self, key: str) -> str | None:
        """Return a setting's value; None if it was never set."""
        found = self.rows("SELECT value FROM setting WHERE key = ?", (key,))
        return str(found[0][0]) if found else None

    def set_setting(self, key: str, value: str) -> None:
        """Store one setting durably. Raises ConfigError if the disk refuses."""
        with self.change() as connection:
            connection.execute(SET_SETTING, (key, value))

    def forget_setting(self, key: str) -> None:
        """Remove a setting, if there is one.

        Raises:
            StateWriteError: as for :meth:`change`.
        """
        with self.change() as connection:
            connection.execute("DELETE FROM setting WHERE key = ?", (key,))

    def rows(self, query: str, values: tuple[object, ...] = ()) -> list[tuple[Any, ...]]:
        """Return all rows that a query finds.

        Raises:
            ConfigError: the file cannot be read.
        """
        try:
            with self._disk.locked():
                return self._connection.execute(query, values).fetchall()
        except (sqlite3.Error, DiskStalledError) as err:
            raise self._unreadable(err) from err

    @contextmanager
    def change(self) -> Iterator[sqlite3.Connection]:
        """Run the caller's statements in one transaction: durable at its end, or rolled back.

        Raises:
            StateWriteError: the transaction could not be made durable; nothing was changed.
        """
        try:
            with self._disk.locked():
                self._check_present()
                try:
                    self._connection.execute("BEGIN IMMEDIATE")
                    yield self._connection
                    self._connection.execute("COMMIT")
                finally:
                    if self._connection.in_transaction:
                        with suppress(sqlite3.Error):  # the first error already says what is wrong
                            self._connection.execute("ROLLBACK")
        except (sqlite3.Error, DiskStalledError) as err:
            raise StateWriteError(f"--db-prefix: cannot write {self.path}: {err}") from err

    def stall_reason(self) -> str | None:
        """Return why writes have to wait; None while the disk responds. Never blocks."""
        reason = self._disk.stall_reason()
        return None if reason is None else f"{self.path} cannot be written: {reason}"

    def stream(self, query: str) -> Iterator[tuple[Any, ...]]:
        """Yield the rows that a query finds; nothing may be changed before the last one.

        Raises:
            ConfigError: the file cannot be read.
        """
        try:
            yield from self._connection.execute(query)
        except sqlite3.Error as err:
            raise self._unreadable(err) from err

    # --- internals -------------------------------------------------------------------------------

    def _check_present(self) -> None:
        """Refuse to write if the file's path no longer leads to the open file.

        Writes to an unlinked file are not durable.
        """
        try:
            found = file_at(self.path)
        except OSError:
            found = None
        if found != self._file:
            raise StateWriteError(
                f"--db-prefix: {self.path} was removed or replaced while it was in use; "
                "restart the node"
            )

    def _unreadable(self, err: Exception) -> ConfigError:
        return ConfigError(f"--db-prefix: cannot read {self.path}: {err}")

    def _prepare(self) -> None:
        execute = self._connection.execute
        try:
            # exclusive first: then SQLite needs no shared-memory file, and a second process is kept
            # out
            execute("PRAGMA locking_mode = EXCLUSIVE")
            version = self._check()
            execute("PRAGMA synchronous = FULL")
            if version < SCHEMA_VERSION:
                _migrate(self._connection, version)
            execute("PRAGMA journal_mode = WAL")
            execute("BEGIN IMMEDIATE")  # fails now if another process has the file
            execute("COMMIT")
        except sqlite3.OperationalError as err:
            if err.sqlite_errorcode & 0xFF in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
                raise StateInUseError(f"--db-prefix: {in_use_message(self.path)}") from err
            raise ConfigError(f"--db-prefix: cannot use {self.path}: {err}") from err
        except (sqlite3.DatabaseError, UnicodeDecodeError) as err:  # the latter: in SQLite's text
            with self.path.open("rb") as file:
                weaves = is_bolt(file.read(BOLT_START_LEN))
            if weaves:
                raise ConfigError(
                    f"--db-prefix: {self.path} belongs to Weave Net; launch with --adopt to take "
                    "over its content, or choose another prefix"
                ) from err
            raise ConfigError(
                f"--db-prefix: {self.path} is damaged or not a state file ({err}); move it away "
                "to start afresh"
            ) from err

    def _check(self) -> int:
        """Check the file and return its format, 0 if it is empty."""
        # these three are in the file's header, so SQLite does not read any table's definition for
        # them
        application, version, tables = (
            self._connection.execute(f"PRAGMA {name}").fetchone()[0]
            for name in ("application_id", "user_version", "schema_version")
        )
        if application == tables == 0:
            return 0
        if application != APPLICATION_ID:
            raise ConfigError(
                f"--db-prefix: {self.path} belongs to another program; choose another prefix"
            )
        if not 1 <= version <= SCHEMA_VERSION:
            raise ConfigError(
                f"--db-prefix: {self.path} has format {version}, this release knows "
                f"{SCHEMA_VERSION}; use the release that wrote it"
            )
        if not supports_strict():
            drop_strict(self._connection)
        (verdict,) = self._connection.execute("PRAGMA quick_check(1)").fetchone()
        if verdict != "ok":
            raise ConfigError(
                f"--db-prefix: {self.path} is damaged ({verdict}); move it away to start afresh"
            )
        return int(version)


def _write_tables(path: Path) -> None:
    """Create all tables in an empty file. Raises sqlite3.Error."""
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        _migrate(connection, 0)


def _migrate(connection: sqlite3.Connection, version: int) -> None:
    """Migrate the tables of an older format in one transaction."""
    connection.execute("BEGIN IMMEDIATE")
    for step in _STEPS[version:]:
        for statement in step:
            connection.execute(statement if supports_strict() else without_strict(statement))
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    connection.execute(f"PRAGMA user_version = {SCHEMA_VERSION}")
    connection.execute("COMMIT")


def supports_strict() -> bool:
    """Return whether this SQLite supports STRICT tables.

    Tables are STRICT where SQLite supports it: its check of a file then also finds values of a
    wrong type. A file may move between machines, so an older SQLite first rewrites the definitions
    of tables that a newer one has made. Both kinds of table store rows alike.

    Source of truth: sqlite.org, "STRICT Tables", section 4, and "ALTER TABLE", section 7.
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


def put_name(connection: sqlite3.Connection, name: PeerName) -> None:
    """Store the peer name, within a :meth:`StateStore.change`."""
    connection.execute(SET_SETTING, ("name", str(name)))


def put_peers(connection: sqlite3.Connection, texts: Iterable[str]) -> None:
    """Replace the user's peers, within a :meth:`StateStore.change`."""
    connection.execute("DELETE FROM peer")
    connection.executemany(
        "INSERT INTO peer (position, text) VALUES (?, ?)", enumerate(dict.fromkeys(texts))
    )


def remove_state(prefix: str) -> None:
    """Remove the state file, damaged or not, and SQLite's files next to it; it may be missing.

    Raises:
        ConfigError: the file is in use, or cannot be removed.
    """
    path = state_path(prefix)
    for unfinished in path.parent.glob(f".{path.name}.*"):
        unfinished.unlink(missing_ok=True)
    if not path.exists():
        return
    try:
        StateStore.open(prefix).close()
    except StateInUseError:
        raise
    except ConfigError:
        pass  # a file that cannot be opened is no loss
    for suffix in ("", "-wal", "-shm"):
        part = path.with_name(path.name + suffix)
        try:
            part.unlink(missing_ok=True)
        except OSError as err:
            raise ConfigError(f"--db-prefix: cannot remove {part}: {err.strerror}") from err
