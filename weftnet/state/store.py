"""The node's persistent state, in one SQLite file.

The file is ``<db-prefix>data.db``, and only root can access it. :mod:`weftnet.state.database`
defines its format. The file is locked while it is open, so two control processes never share one.

A change is durable (write-ahead log, full sync) before the method that makes it returns, so callers
may then acknowledge it. Changes that are queued at the same time share one disk flush
(:mod:`weftnet.state.commits`).

*Hints* are the exception. A hint is a value that the node can run without, such as the marker that
a run is in progress. If the disk refuses a hint, the store keeps it in memory and writes it with
the next change that succeeds.

If the file can only be read, the store opens a copy in memory, so that a node starts even on a full
or read-only disk. Each change then tries again to open the file for writing.

:mod:`weftnet.ipam.database` reads and writes IPAM's tables, and :mod:`weftnet.containers.records`
the attachments. :class:`weftnet.state.table.Table` gives access to settings with a common prefix.

Ref: docs/operate/service.md#start-and-stop (stored peers, restart marker),
docs/protocol/addresses.md#stored-state.
"""

from __future__ import annotations

import json
import logging
import os
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, Self

from weftnet.base.errors import ConfigError, WriteError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.state import database
from weftnet.state.commits import CommitQueue, Write
from weftnet.state.database import SCHEMA_VERSION, StateAccessError, StateInUseError
from weftnet.state.disk import DiskStalledError, DiskWatch, log_if_slow
from weftnet.state.file import check_room, file_at, wal_path

log = logging.getLogger(__name__)

#: Stores a setting; the parameters are its key and value.
SET_SETTING: Final = (
    "INSERT INTO setting (key, value) VALUES (?, ?) "
    "ON CONFLICT (key) DO UPDATE SET value = excluded.value"
)

#: Writes to the disk without changing anything. SQLite would skip an UPDATE that changes nothing,
#: but it does not skip this statement.
_REWRITE_HEADER: Final = f"PRAGMA user_version = {SCHEMA_VERSION}"

_RETRY_S: Final = 2.0
#: Free space that a disk needs to count as writable. Attaching a container writes about a quarter
#: of this amount.
_ROOM_BYTES: Final = 256 * 1024


class StateWriteError(WriteError):
    """A change that was not made: the disk refused it (full, read-only), or the file is gone."""

    has_warning = True


def state_path(prefix: str) -> Path:
    """Return the path of the state file for a ``--db-prefix``."""
    return Path(f"{prefix}data.db")


class StateStore:
    """An open state file. Methods may be called from any thread; concurrent calls wait."""

    def __init__(self, path: Path) -> None:
        """Open the file at ``path``. Raises the same errors as :meth:`open`."""
        self.path = path
        self.disk = DiskWatch(path)
        #: The queue through which changes are stored. It raises the errors of :meth:`change`.
        self.commits = CommitQueue(self._transact, self._stall_error)
        self._held = ExitStack()
        #: Why the last write has failed; "" if it has succeeded.
        self.write_error = ""
        #: Hints that are not written yet: settings (None removes one), and the configured peers.
        self._deferred: dict[str, str | None] = {}
        self._deferred_peers: list[str] | None = None
        #: Guards the deferred hints. The file's own lock cannot do that, because its holder may be
        #: blocked on the disk.
        self._deferring = threading.Lock()
        database.create(path)
        self._file = file_at(path)
        self._connect()
        #: Whether no node has run on the file yet.
        self.is_new = self.setting(database.NEW) is not None

    @classmethod
    def open(cls, prefix: str) -> Self:
        """Open the state file; create it and its directory if they are missing.

        Raises:
            ConfigError: the file cannot be read, is in use, damaged, or of another program.
        """
        path = state_path(prefix)
        if not path.is_absolute():
            raise ConfigError(f'--db-prefix: "{prefix}" is not an absolute path')
        with log_if_slow(path):
            return cls(path)

    def close(self) -> None:
        """Close and unlock the file once no thread uses it; leave it open on a stalled disk.

        The module sqlite3 crashes the process if a connection is closed during a statement.
        """
        with suppress(DiskStalledError), self.disk.locked():
            self._is_copy = False  # Otherwise a change after close() would open the file again.
            self._held.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def mark_used(self) -> None:
        """Record that a node runs on the file, which ends ``is_new`` from the next :meth:`open` on.

        Raises ConfigError.
        """
        if self.is_new:
            self.forget_setting(database.NEW)

    def has_served(self) -> bool:
        """Return whether the file has an IPAM ring or a container, on which others may rely."""
        return bool(self.rows("SELECT 1 FROM ipam_ring UNION ALL SELECT 1 FROM attachment LIMIT 1"))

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
        """Store the peer name.

        If the disk refuses the node's first name, raise ConfigError. A later name is stored as a
        hint, so a refused write is only deferred.
        """
        store = self.set_setting if self.setting("name") is None else self.set_or_defer
        store("name", str(name))

    # --- configured peers ------------------------------------------------------------------------

    def peers(self) -> list[str]:
        """List the configured peers as the user gave them, in order."""
        return [str(text) for (text,) in self.rows("SELECT text FROM peer ORDER BY position")]

    def set_peers(self, texts: Iterable[str]) -> None:
        """Replace the configured peers.

        Raises:
            ConfigError: the disk refuses the write; nothing was changed.
        """
        listed = list(texts)
        self.commits.write(lambda connection: put_peers(connection, listed))

    def neighbours(self) -> dict[PeerName, str]:
        """Return the last addresses of this node's neighbours, as ``IP:port``."""
        return dict(self._named_addresses("neighbours"))

    def set_neighbours(self, addrs: Mapping[PeerName, str]) -> None:
        """Store the addresses of this node's neighbours, as a hint."""
        self.set_or_defer("neighbours", "\n".join(f"{name} {addr}" for name, addr in addrs.items()))

    def peer_addresses(self, key: str) -> dict[str, PeerName]:
        """Read the setting ``key`` as a map from ``IP:port`` to the peer at that address."""
        return {addr: name for name, addr in self._named_addresses(key)}

    def set_peer_addresses(self, key: str, peers: Mapping[str, PeerName]) -> None:
        """Store a map from ``IP:port`` to the peer at that address under ``key``, as a hint."""
        self.set_or_defer(key, "\n".join(f"{name} {addr}" for addr, name in peers.items()))

    def _named_addresses(self, key: str) -> Iterator[tuple[PeerName, str]]:
        for line in (self.setting(key) or "").splitlines():
            name, _, addr = line.partition(" ")
            with suppress(ValueError):  # a damaged line is skipped: the node can start without it
                yield PeerName.parse(name), addr

    # --- restart marker --------------------------------------------------------------------------

    def crashed(self) -> bool:
        """Return whether the previous run ended without a clean shutdown."""
        return self.setting("running") is not None

    def begin_run(self, given: Iterable[str], peers: Iterable[str]) -> None:
        """Record that a run has begun.

        ``given`` are the peers on the command line, and ``peers`` are all configured peers. Both
        lists are stored as hints for the next start.
        """
        with self._deferring:
            self._deferred["running"] = json.dumps(list(given))
        self.set_or_defer_peers(peers)

    def set_or_defer_peers(self, peers: Iterable[str]) -> None:
        """Replace the configured peers, as a hint. Never fails."""
        with self._deferring:
            self._deferred_peers = list(peers)
        with suppress(StateWriteError):
            self.flush()

    def given(self) -> list[str]:
        """Return the command-line peers of a run that did not shut down cleanly, if any."""
        found = json.loads(self.setting("running") or "[]")
        return found if isinstance(found, list) else []

    def end_run(self) -> None:
        """Mark the run as shut down cleanly."""
        self.set_or_defer("running", None)

    # --- for the owners of other tables ----------------------------------------------------------

    def setting(self, key: str) -> str | None:
        """Return a setting's value; None if it was never set."""
        with suppress(KeyError):
            return self._deferred[key]
        found = self.rows("SELECT value FROM setting WHERE key = ?", (key,))
        return str(found[0][0]) if found else None

    def set_setting(self, key: str, value: str) -> None:
        """Store one setting durably. Raises ConfigError if the disk refuses."""
        self.commits.write(lambda connection: put_setting(connection, key, value))

    def set_or_defer(self, key: str, value: str | None) -> None:
        """Store a setting that is only a hint, or remove it for None. Never fails.

        If the disk refuses, :meth:`setting` returns the new value, and the next change that
        succeeds stores it.
        """
        with suppress(ConfigError):
            if self.setting(key) == value:
                return
        with self._deferring:
            self._deferred[key] = value
        with suppress(StateWriteError):
            self.flush()

    def flush(self) -> None:
        """Store the deferred hints.

        Raises:
            StateWriteError: as for :meth:`change`.
        """
        self.commits.write(lambda _: None)

    def probe(self) -> None:
        """Test whether the file can be written now, and set or clear :meth:`problem` accordingly.

        The test commits the file's header unchanged. That single page may fit on a disk that has no
        room to record a new container, so the free space is tested too. The call blocks while the
        disk stalls.

        Raises:
            StateWriteError: as for :meth:`change`, or the disk is full.
        """

        def rewrite_header(connection: sqlite3.Connection) -> None:
            self._check_room()
            connection.execute(_REWRITE_HEADER)

        self.commits.write(rewrite_header)

    def forget_setting(self, key: str) -> None:
        """Remove a setting, if there is one.

        Raises:
            StateWriteError: as for :meth:`change`.
        """
        self.commits.write(lambda connection: put_setting(connection, key, None))

    def rows(self, query: str, values: tuple[object, ...] = ()) -> list[tuple[Any, ...]]:
        """Return all rows that a query finds.

        Raises:
            ConfigError: the file cannot be read.
        """
        try:
            with self.disk.locked():
                return self._connection.execute(query, values).fetchall()
        except (sqlite3.Error, DiskStalledError) as err:
            raise self._unreadable(err) from err

    @contextmanager
    def change(self) -> Iterator[sqlite3.Connection]:
        """Run the caller's statements in one transaction: durable at its end, or rolled back.

        The transaction flushes the disk by itself. A running node uses :attr:`commits` instead,
        where concurrent changes share a flush.

        Raises:
            StateWriteError: the transaction could not be made durable; nothing was changed.
        """
        try:
            with self.disk.locked():
                self._check_present()
                if self._is_copy:
                    self._reconnect()
                with self._transaction():
                    yield self._connection
        except (sqlite3.Error, DiskStalledError) as err:
            raise self._failed(f"cannot write {self.path}: {err}") from err

    def stall_reason(self) -> str | None:
        """Return why writes have to wait; None while the disk responds. Never blocks."""
        reason = self.disk.stall_reason()
        return None if reason is None else f"{self.path} cannot be written: {reason}"

    def problem(self) -> str | None:
        """Return why changes cannot be stored, or None if the last one succeeded. Never blocks."""
        return self.stall_reason() or self.write_error or None

    async def keep_writable(self) -> None:
        """Probe the disk after each failed write until it is writable. Runs until cancelled."""

        async def retry() -> None:
            if self.write_error:
                await run_in_thread(self.probe)

        retries = Reconciler(
            "write its state file", retry, interval_s=_RETRY_S, retry_s=(_RETRY_S, _RETRY_S)
        )
        await retries.run()

    def stream(self, query: str) -> Iterator[tuple[Any, ...]]:
        """Yield the rows that a query finds. Nothing may write until the last row has been read.

        Raises:
            ConfigError: the file cannot be read.
        """
        try:
            yield from self._connection.execute(query)
        except sqlite3.Error as err:
            raise self._unreadable(err) from err

    # --- internals -------------------------------------------------------------------------------

    def _transact(self, writes: Sequence[Write]) -> None:
        with self.change() as connection:
            for write in writes:
                write(connection)
                self.disk.note_progress()

    def _stall_error(self) -> StateWriteError | None:
        reason = self.disk.stall_reason()
        if reason is None:
            return None
        return StateWriteError(f"--db-prefix: cannot write {self.path}: {reason}")

    def _connect(self) -> None:
        """Open the file for writing, or else read a copy of it. Raises ConfigError."""
        try:
            self._connection = database.open_writable(self.path, self._held)
            self._is_copy = False
        except StateAccessError as err:
            self._connection = database.open_copy(self.path, self._held)
            self._is_copy = True
            self._failed(f"cannot write {self.path}: {err.reason}")

    def _reconnect(self) -> None:
        """Switch from the copy in memory to the file, or raise StateWriteError if that fails."""
        if not os.access(self.path, os.W_OK):  # Avoids copying a read-only file at each attempt.
            raise StateWriteError(f"--db-prefix: {self.write_error}")
        self._held.close()
        try:
            self._connect()
        except ConfigError as err:
            raise self._failed(str(err).removeprefix("--db-prefix: ")) from err
        if self._is_copy:
            raise StateWriteError(f"--db-prefix: {self.write_error}")

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Commit the deferred hints and then the caller's statements, or none of them."""
        with self._deferring:
            connection, hints, peers = self._connection, dict(self._deferred), self._deferred_peers
        try:
            connection.execute("BEGIN IMMEDIATE")
            if self.write_error:  # Force a real write. An empty transaction would prove nothing.
                connection.execute(_REWRITE_HEADER)
            for key, value in hints.items():
                put_setting(connection, key, value)
            if peers is not None:
                put_peers(connection, peers)
            yield
            connection.execute("COMMIT")
        finally:
            if connection.in_transaction:
                with suppress(sqlite3.Error):  # the first error already says what is wrong
                    connection.execute("ROLLBACK")
        with self._deferring:
            self._deferred = dict(self._deferred.items() - hints.items())
            if self._deferred_peers is peers:
                self._deferred_peers = None
        if self.write_error:
            with suppress(StateWriteError):  # a small change can still fit on a full disk
                self._check_room()
                self.write_error = ""
                log.info("state file can be written again", extra=kv(file=str(self.path)))

    def _check_room(self) -> None:
        """Raise StateWriteError unless the write-ahead log can grow by ``_ROOM_BYTES``."""
        try:
            check_room(wal_path(self.path), _ROOM_BYTES)
        except OSError as err:
            raise self._failed(f"cannot write {self.path}: {err.strerror}") from err

    def _failed(self, reason: str) -> StateWriteError:
        """Record why a write has failed, and return the error for its caller."""
        # Log only the first failure. Do not log for a copy, since a command may only want to read.
        if not (self.problem() or self._is_copy):
            log.error("state file cannot be written", extra=kv(reason=reason))
        self.write_error = reason
        return StateWriteError(f"--db-prefix: {reason}")

    def _check_present(self) -> None:
        """Refuse to write if the file's path no longer leads to the open file.

        Writes to an unlinked file are not durable.
        """
        try:
            found = file_at(self.path)
        except OSError:
            found = None
        if found != self._file:
            raise self._failed(
                f"{self.path} was removed or replaced while it was in use; restart the node"
            )

    def _unreadable(self, err: Exception) -> ConfigError:
        return ConfigError(f"--db-prefix: cannot read {self.path}: {err}")


def put_setting(connection: sqlite3.Connection, key: str, value: str | None) -> None:
    """Store a setting, or remove it for None, as a part of a change."""
    if value is None:
        connection.execute("DELETE FROM setting WHERE key = ?", (key,))
    else:
        connection.execute(SET_SETTING, (key, value))


def put_name(connection: sqlite3.Connection, name: PeerName) -> None:
    """Store the peer name, as a part of a change."""
    connection.execute(SET_SETTING, ("name", str(name)))


def put_peers(connection: sqlite3.Connection, texts: Iterable[str]) -> None:
    """Replace the configured peers, as a part of a change."""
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
