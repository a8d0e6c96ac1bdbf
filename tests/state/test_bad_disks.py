"""Tests of the state file on a real disk that is full or read-only, and later works again."""

import contextlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.lab.syscalls import unshare
from weftnet.state.file import wal_path
from weftnet.state.store import StateStore, StateWriteError

pytestmark = pytest.mark.root

NAME = PeerName.parse("ce:01:00:00:00:01")
CLONE_NEWNS = 0x20000
WAL_FRAME_LEN = 24 + 4096


class SmallTmpfs:
    """A small tmpfs in the calling thread's own mount namespace."""

    def __init__(self, path):
        self.path, self.prefix = path, f"{path}/weft-"
        unshare(CLONE_NEWNS)
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        self._mount("-t", "tmpfs", "-o", "size=1m,nr_inodes=16", "disk")

    def _mount(self, *words):
        subprocess.run(["mount", *words, self.path], check=True)

    def fail(self, fault):
        if fault == "read-only":
            self._mount("-o", "remount,ro")
            return
        with contextlib.suppress(OSError):
            for number in range(16 if fault == "no inodes" else 1):
                (self.path / f"filler{number}").write_bytes(bytes(1 << 20) * (fault == "full"))

    def repair(self):
        self._mount("-o", "remount,rw")
        for filler in self.path.glob("filler*"):
            filler.unlink()


@pytest.fixture
def on_disk(tmp_path):
    """Return a function that runs a scenario with a disk, in a thread that ends with its mounts."""

    def run(scenario):
        (tmp_path / "disk").mkdir()
        with ThreadPoolExecutor(1) as thread:
            thread.submit(lambda: scenario(SmallTmpfs(tmp_path / "disk"))).result()

    return run


def write_state(disk, ending):
    """Leave a state file; after a crash its last changes are only in the write-ahead log."""
    script = (
        "import os, sys; from weftnet.state.store import StateStore\n"
        "store = StateStore.open(sys.argv[1]); store.set_setting('name', sys.argv[2])\n"
        "store.set_peers(['one']); store.close() if sys.argv[3] == 'stop' else os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", script, disk.prefix, str(NAME), ending], check=True)


def can_open(disk):
    script = "import sys, weftnet.state.store as s; s.StateStore.open(sys.argv[1])"
    argv = [sys.executable, "-c", script, disk.prefix]
    found = subprocess.run(argv, capture_output=True, check=False)
    assert not found.returncode or b"StateInUseError" in found.stderr
    return not found.returncode


@pytest.mark.parametrize(
    ("fault", "ending"),
    [("full", "stop"), ("no inodes", "stop"), ("read-only", "stop"), ("read-only", "crash")],
)
def test_state_is_read_and_hints_wait_until_the_disk_works_again(on_disk, fault, ending):
    def scenario(disk):
        write_state(disk, ending)
        disk.fail(fault)
        with StateStore.open(disk.prefix) as store:
            assert (store.name(), store.peers()) == (NAME, ["one"])
            store.set_name(NAME)
            store.begin_run(["two"], ["one", "two"])
            store.set_or_defer("hint", "old")
            assert (store.crashed(), store.setting("hint")) == (True, "old")
            for write in (store.flush, lambda: store.set_setting("promise", "kept")):
                with pytest.raises(StateWriteError, match="cannot write"):
                    write()
                assert str(store.path) in store.problem()
            assert store.setting("promise") is None
            disk.repair()
            assert not can_open(disk)
            store.set_setting("hint", "new")
            assert store.problem() is None
            assert not can_open(disk)
        with StateStore.open(disk.prefix) as store:
            assert (store.given(), store.peers()) == (["two"], ["one", "two"])
            assert store.setting("hint") == "new"

    on_disk(scenario)


def write_like_an_attach(store, number):
    for step in range(4):
        store.set_setting(f"{number}/{step}", "x" * 6000)


@pytest.mark.parametrize("free_pages", [0, 2, 8, 32, 80])
def test_the_probe_fails_before_a_larger_write_does_and_until_there_is_space(on_disk, free_pages):
    def scenario(disk):
        with StateStore.open(disk.prefix) as store:
            (spare := disk.path / "spare").write_bytes(bytes(4096 * free_pages))
            disk.fail("full")
            spare.unlink()
            with contextlib.suppress(StateWriteError):
                for number in range(100):
                    assert store.problem() is None
                    store.probe()
                    try:
                        write_like_an_attach(store, number)
                    except StateWriteError:
                        pytest.fail("the probe has passed")
            assert "No space left on device" in store.problem()
            with contextlib.suppress(StateWriteError):
                store.set_setting("small", "")
            assert store.problem() is not None
            disk.repair()
            store.probe()
            assert store.problem() is None

    on_disk(scenario)


def test_the_probe_fails_on_a_read_only_disk(on_disk):
    def scenario(disk):
        write_state(disk, "stop")
        disk.fail("read-only")
        with StateStore.open(disk.prefix) as store:
            with pytest.raises(StateWriteError, match="Read-only file system"):
                store.probe()
            disk.repair()
            store.probe()
            assert store.problem() is None

    on_disk(scenario)


def test_the_probe_writes_one_page_to_the_log_and_changes_nothing(tmp_path):
    with StateStore.open(f"{tmp_path}/") as store:
        store.mark_used()
        store.set_name(NAME)
        files = (store.path, wal_path(store.path))
        before = [file.stat().st_size for file in files]
        store.probe()
        assert [file.stat().st_size for file in files] == [before[0], before[1] + WAL_FRAME_LEN]
        assert store.rows("SELECT * FROM setting") == [("name", str(NAME))]


def test_a_first_start_needs_a_disk_that_works(on_disk):
    def scenario(disk):
        disk.fail("read-only")
        with pytest.raises(ConfigError, match="Read-only file system"):
            StateStore.open(disk.prefix)

    on_disk(scenario)
