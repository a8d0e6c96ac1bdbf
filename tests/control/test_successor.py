"""Tests of a standby control process that is activated before the previous one has exited."""

from __future__ import annotations

import signal
import time
from pathlib import Path

import pytest

from tests.control.membership.meshed import MeshControlProcess, free_port
from tests.control.processes import Control, Running
from weftnet.base.standby import PREPARED, STANDBY, SUCCESSOR
from weftnet.cli.commands.ranges import resolve_range
from weftnet.state.database import StateInUseError

pytestmark = pytest.mark.slow


def check_succession(predecessor: Running, successor: Running) -> None:
    successor.until_notified(f"{PREPARED}=1")  # its standard input is empty, which activates it
    time.sleep(1)
    assert successor.process.poll() is None, successor.stderr
    assert not successor.notified("READY=1")
    predecessor.signal(signal.SIGKILL)
    successor.until_notified("READY=1")


def test_it_waits_for_the_state_file_and_keeps_the_range(tmp_path: Path) -> None:
    port, elsewhere = free_port(), f"--control-socket={tmp_path}/old/router.sock"
    with MeshControlProcess(tmp_path, 1, port, "--ipalloc-range=10.50.0.0/16", elsewhere) as old:
        old.until_ready()
        address = old.text("POST", "/ip/c1")
        with MeshControlProcess(tmp_path, 1, port, **{STANDBY: SUCCESSOR}) as new:
            check_succession(old, new)
            assert new.text("GET", "/ip/c1") == address


def test_a_state_file_in_use_does_not_yield_the_default_range(tmp_path: Path) -> None:
    with MeshControlProcess(tmp_path, 1, free_port(), "--ipalloc-range=10.50.0.0/16") as running:
        running.until_ready()
        with pytest.raises(StateInUseError):
            resolve_range(None, "weave1", [], f"{tmp_path}/1-")


def test_it_waits_for_the_control_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with Control(tmp_path) as old:
        old.until_notified("READY=1")
        monkeypatch.setenv(STANDBY, SUCCESSOR)
        with Control(tmp_path) as new:
            check_succession(old, new)
