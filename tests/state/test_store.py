"""Tests of the state file: what it stores, who may open it, and what it refuses."""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.state import database, disk
from weftnet.state.database import APPLICATION_ID, SCHEMA_VERSION, supports_strict
from weftnet.state.file import make_private
from weftnet.state.store import StateStore, StateWriteError, put_name

NAME = PeerName.parse("ce:01:00:00:00:01")


def _prefix(directory: Path) -> str:
    return f"{directory}/sub/weft-"


def test_closing_waits_for_a_thread_that_uses_the_file(tmp_path: Path) -> None:
    has_begun = threading.Event()

    def write_slowly() -> None:
        with store.change() as connection:
            has_begun.set()
            time.sleep(0.1)
            put_name(connection, NAME)

    writer = threading.Thread(target=write_slowly)
    with StateStore.open(_prefix(tmp_path)) as store:
        writer.start()
        has_begun.wait()
    writer.join()
    with pytest.raises(StateWriteError, match="closed"):
        store.set_setting("late", "change")
    with StateStore.open(_prefix(tmp_path)) as store:
        assert store.name() == NAME


def test_new_file_is_private_and_persistent(tmp_path: Path) -> None:
    with StateStore.open(_prefix(tmp_path)) as store:
        assert (store.name(), store.peers(), store.crashed()) == (None, [], False)
        store.set_name(NAME)
        store.set_peers(["b", "a:7", "b"])
        assert store.path.stat().st_mode & 0o777 == 0o600
        assert store.path.parent.stat().st_mode & 0o777 == 0o700
    with StateStore.open(_prefix(tmp_path)) as store:
        assert (store.name(), store.peers()) == (NAME, ["b", "a:7"])
        store.set_peers([])
    with StateStore.open(_prefix(tmp_path)) as store:
        assert store.peers() == []


def test_unclean_shutdown_is_detected(tmp_path: Path) -> None:
    for ends, crashed in ((True, False), (False, False), (True, True), (True, False)):
        with StateStore.open(_prefix(tmp_path)) as store:
            assert store.crashed() is crashed
            store.begin_run((), ())
            if ends:
                store.end_run()


def test_two_processes_never_share_a_file(tmp_path: Path) -> None:
    with StateStore.open(_prefix(tmp_path)) as store:
        with pytest.raises(ConfigError, match=r"--db-prefix: .*data\.db is in use"):
            StateStore.open(_prefix(tmp_path))
        store.set_name(NAME)


@pytest.mark.slow
def test_callers_get_an_error_while_the_disk_is_stalled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(disk, "STALL_S", 0.2)
    caplog.set_level("WARNING")
    answers, begun = threading.Event(), threading.Event()

    def change() -> None:
        with store.change():
            begun.set()
            answers.wait(30)

    with StateStore.open(_prefix(tmp_path)) as store:
        assert store.stall_reason() is None
        waiting = threading.Thread(target=change)
        waiting.start()
        begun.wait(30)
        with pytest.raises(StateWriteError, match=r"cannot write .*the disk has not responded for"):
            store.set_peers(["a"])
        with pytest.raises(ConfigError, match=r"cannot read .*the disk has not responded for"):
            store.peers()
        assert "the disk has not responded" in str(store.stall_reason())
        answers.set()
        waiting.join()
        assert store.stall_reason() is None
        store.set_peers(["a"])
    assert caplog.messages == ["disk not responding", "disk responds again"]


def test_a_start_that_waits_for_the_disk_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(disk, "STALL_S", 0.05)

    def slow(path: Path) -> None:
        deadline = time.monotonic() + 30
        while not caplog.messages and time.monotonic() < deadline:
            time.sleep(0.01)
        make_private(path)

    monkeypatch.setattr(database, "make_private", slow)
    StateStore.open(_prefix(tmp_path)).close()
    assert caplog.messages == ["disk not responding"]


def test_the_process_that_has_the_file_is_named(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", _WRITER, _prefix(tmp_path)],
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
    ) as writer:
        assert writer.stdout is not None
        writer.stdout.readline()
        try:
            with pytest.raises(ConfigError, match=rf"in use by process {writer.pid} \(python"):
                StateStore.open(_prefix(tmp_path))
        finally:
            writer.kill()


_WRITER = """
import sys
from weftnet.state.database import APPLICATION_ID, SCHEMA_VERSION
from weftnet.state.store import StateStore
store = StateStore.open(sys.argv[1])
number = 0
while True:
    number += 1
    store.set_peers([f"host{number}"])
    print(number, flush=True)
"""


def test_acknowledged_writes_survive_a_kill(tmp_path: Path) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", _WRITER, _prefix(tmp_path)],
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
    ) as writer:
        assert writer.stdout is not None
        for line in writer.stdout:
            if int(line) >= 50:
                break
        writer.send_signal(signal.SIGKILL)
        promised = [line, *writer.stdout][-1]
    with StateStore.open(_prefix(tmp_path)) as store:
        (kept,) = store.peers()
        # one more may have been written than was acknowledged
        assert int(promised) <= int(kept.removeprefix("host")) <= int(promised) + 1


def _file(directory: Path) -> Path:
    path = Path(f"{_prefix(directory)}data.db")
    path.parent.mkdir()
    return path


def test_a_file_of_another_program_is_refused_and_left_alone(tmp_path: Path) -> None:
    path = _file(tmp_path)
    with sqlite3.connect(path) as other:
        other.execute("CREATE TABLE theirs (x)")
    other.close()
    before = path.read_bytes()
    with pytest.raises(ConfigError, match="belongs to another program"):
        StateStore.open(_prefix(tmp_path))
    assert path.read_bytes() == before


@pytest.mark.parametrize(
    "garbage", [b"no database at all" * 100, b"SQLite format 3\0" + b"\xff" * 4080]
)
def test_garbage_is_refused_and_left_alone(tmp_path: Path, garbage: bytes) -> None:
    path = _file(tmp_path)
    path.write_bytes(garbage)
    with pytest.raises(ConfigError, match="--db-prefix: "):
        StateStore.open(_prefix(tmp_path))
    assert path.read_bytes() == garbage


def test_damage_in_the_middle_is_found(tmp_path: Path) -> None:
    with StateStore.open(_prefix(tmp_path)) as store:
        store.set_peers([f"host{number}.example.org" for number in range(2000)])
        path = store.path
    data = bytearray(path.read_bytes())
    data[4096 * 3 : 4096 * 4] = b"\x5a" * 4096
    path.write_bytes(data)
    with pytest.raises(ConfigError, match="damaged"):
        StateStore.open(_prefix(tmp_path))
    assert path.read_bytes() == data


def test_write_permission_of_others_is_removed(tmp_path: Path) -> None:
    with StateStore.open(_prefix(tmp_path)) as store:
        path = store.path
    path.chmod(0o666)
    with StateStore.open(_prefix(tmp_path)) as store:
        store.set_peers(["host1"])
        for each in path.parent.iterdir():  # the log has the mode of the file
            assert each.stat().st_mode & 0o777 == 0o644


def test_emptied_file_is_refused(tmp_path: Path) -> None:
    with StateStore.open(_prefix(tmp_path)) as store:
        store.set_peers(["host1"])
        path, log = store.path, Path(f"{store.path}-wal")
        held = log.read_bytes()
    path.write_bytes(b"")
    with pytest.raises(ConfigError, match=r"is empty: .* is lost; move it away to start afresh"):
        StateStore.open(_prefix(tmp_path))
    log.write_bytes(held)  # as after a crash
    with pytest.raises(ConfigError, match=r"move it and .*-wal away"):
        StateStore.open(_prefix(tmp_path))
    assert (path.read_bytes(), log.read_bytes()) == (b"", held)


def test_a_start_that_is_killed_leaves_no_empty_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the next start would take the file for one that has lost its content."""

    def die(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(database, "_migrate", die)
        with pytest.raises(KeyboardInterrupt):
            StateStore.open(_prefix(tmp_path))
    assert not [*(tmp_path / "sub").iterdir()]
    StateStore.open(_prefix(tmp_path)).close()


def test_a_disk_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(Path, "hardlink_to", refuse)
    with StateStore.open(_prefix(tmp_path)) as store:
        store.set_name(NAME)
    assert [path.name for path in (tmp_path / "sub").iterdir()] == ["weft-data.db"]


def test_damage_in_the_names_of_columns_is_found(tmp_path: Path) -> None:
    """The database's own message about it is no text then."""
    with StateStore.open(_prefix(tmp_path)) as store:
        path = store.path
    data = path.read_bytes()
    path.write_bytes(data.replace(b"CREATE TABLE setting (", b"CREATE TABLE setting \xff"))
    with pytest.raises(ConfigError, match="damaged"):
        StateStore.open(_prefix(tmp_path))


def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    with StateStore.open(_prefix(tmp_path)) as store:
        path = store.path
    with sqlite3.connect(path) as connection:
        connection.execute("PRAGMA user_version = 99")
    connection.close()
    with pytest.raises(ConfigError, match="has format 99"):
        StateStore.open(_prefix(tmp_path))


def test_a_file_of_the_first_format_is_brought_up_to_date(tmp_path: Path) -> None:
    path = _file(tmp_path)
    strict = "STRICT" if supports_strict() else ""
    with sqlite3.connect(path) as old:
        old.executescript(
            f"CREATE TABLE setting (key TEXT PRIMARY KEY, value TEXT NOT NULL) {strict};"
            f"CREATE TABLE peer (position INTEGER PRIMARY KEY, text TEXT NOT NULL UNIQUE) {strict};"
            f"INSERT INTO setting VALUES ('name', '{NAME}');"
            "INSERT INTO peer VALUES (0, 'host2');"
            f"PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = 1;"
            "PRAGMA journal_mode = WAL;"
        )
    old.close()
    for _ in range(2):
        with StateStore.open(_prefix(tmp_path)) as store:
            assert (store.name(), store.peers()) == (NAME, ["host2"])
            assert store.rows("SELECT * FROM ipam_ring") == []
            assert store.rows("PRAGMA user_version") == [(SCHEMA_VERSION,)]


def _add(store: StateStore, *positions: int) -> None:
    with store.change() as connection:
        for position in positions:
            connection.execute("INSERT INTO peer VALUES (?, 'a')", (position,))


def _add_and_fail(store: StateStore) -> None:
    with store.change() as connection:
        connection.execute("INSERT INTO peer VALUES (0, 'a')")
        raise ZeroDivisionError


def test_change_is_atomic(tmp_path: Path) -> None:
    with StateStore.open(_prefix(tmp_path)) as store:
        with pytest.raises(ConfigError, match="cannot write"):
            _add(store, 0, 0)
        with pytest.raises(ZeroDivisionError):
            _add_and_fail(store)
        assert store.peers() == []
        store.set_peers(["c"])
        assert store.peers() == ["c"]


def test_writes_to_a_removed_file_fail(tmp_path: Path) -> None:
    path = Path(f"{_prefix(tmp_path)}data.db")
    aside = tmp_path / "aside"
    with StateStore.open(_prefix(tmp_path)) as store:
        store.set_peers(["a"])
        path.rename(aside)
        with pytest.raises(StateWriteError, match="was removed or replaced while it was in use"):
            store.set_peers(["b"])
        path.touch()
        with pytest.raises(StateWriteError, match="restart the node"):
            store.set_peers(["b"])
        aside.replace(path)
        assert store.peers() == ["a"]
        store.set_peers(["c"])
        assert store.peers() == ["c"]


def test_invalid_prefix(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(ConfigError, match="cannot open"):
        StateStore.open(f"{tmp_path}/file/weft-")
    with pytest.raises(ConfigError, match=r"there is no directory .*/typo; correct the path"):
        StateStore.open(f"{tmp_path}/typo/node1/weft-")
    with pytest.raises(ConfigError, match="is not an absolute path"):
        StateStore.open("weft-")
