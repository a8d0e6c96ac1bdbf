"""Tests of copying the state file while another process writes it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from weftnet.state.snapshot import snapshot
from weftnet.state.store import StateStore, state_path

KEYS = 40
#: Each change gives all keys the next number. The values span pages, so checkpoints are frequent.
WRITER = f"""
import itertools, sys
from weftnet.state.store import StateStore, put_setting
numbers = itertools.count(1)
while True:
    with StateStore.open(sys.argv[1]) as store:
        for number in itertools.islice(numbers, 60):
            with store.change() as connection:
                for key in range({KEYS}):
                    put_setting(connection, f"k{{key}}", f"{{number}} " * 2000)
            if number == 1:
                print(flush=True)
"""


def number_in(store: StateStore) -> int:
    values = [store.setting(f"k{key}") for key in range(KEYS)]
    (number,) = set(" ".join(values).split())
    return int(number)


def test_each_copy_under_writes_is_one_committed_state(tmp_path: Path) -> None:
    prefix, numbers = f"{tmp_path}/", [0]
    with subprocess.Popen([sys.executable, "-c", WRITER, prefix], stdout=subprocess.PIPE) as writer:
        try:
            writer.stdout.readline()
            while numbers[-1] < 300 or len(numbers) < 50:
                assert writer.poll() is None
                with snapshot(prefix) as copy:
                    numbers.append(number_in(copy))
        finally:
            writer.kill()
    assert numbers == sorted(numbers)


@pytest.mark.parametrize("had_log", [True, False])
def test_a_log_that_restarts_during_the_copy(tmp_path: Path, monkeypatch, had_log: bool) -> None:
    """The file is read before a checkpoint, and the log after it."""
    prefix, read_bytes = f"{tmp_path}/", Path.read_bytes
    store = StateStore.open(prefix)
    store.set_setting("first", "x" * 20_000)
    if not had_log:
        store.close()

    def read_and_checkpoint(path: Path) -> bytes:
        nonlocal store
        content = read_bytes(path)
        assert path == state_path(prefix)
        monkeypatch.setattr(Path, "read_bytes", read_bytes)
        store.close()
        store = StateStore.open(prefix)
        store.set_setting("second", "y")
        if not had_log:
            store.close()
        return content

    monkeypatch.setattr(Path, "read_bytes", read_and_checkpoint)
    with snapshot(prefix) as copy, store:
        assert (copy.setting("first"), copy.setting("second")) == ("x" * 20_000, "y")
