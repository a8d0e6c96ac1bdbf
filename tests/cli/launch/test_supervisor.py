"""Tests of the supervisor with real processes: start, crashes, stop order, signals, watchdog."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from tests.cli.launch.supervised import CONTROL, ROUTER, Supervised, python_argv, scripted
from tests.control.processes import control_arguments
from tests.waiting import until_sync

pytestmark = pytest.mark.slow


def _started_again(weft: Supervised, starts: int) -> bool:
    return weft.notes.count("router start") > starts


def _gone(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return True
    return state == "Z"


def test_control_first_then_router_and_the_reverse_on_stop(tmp_path: Path) -> None:
    with scripted(tmp_path, slow_s=0.3, stop_s=0.2) as weft:
        weft.until_notified("READY=1")
        until_sync(lambda: "router start" in weft.notes, "router started")
        weft.signal(signal.SIGTERM)
        assert weft.wait() == 0
        assert weft.notes == ["control start", "router start", "router stop", "control stop"]
        assert weft.notified("STOPPING=1") == 1


def test_a_killed_router_restarts_at_once_without_control(tmp_path: Path) -> None:
    with scripted(tmp_path) as weft:
        weft.until_notified("READY=1")
        until_sync(lambda: weft.notes.count("router start") == 1, "router started")
        control = weft.child("control")
        for _ in range(2):
            starts = weft.notes.count("router start")
            killed_at = time.monotonic()
            os.kill(weft.child("router"), signal.SIGKILL)
            until_sync(partial(_started_again, weft, starts), "router back")
            assert time.monotonic() - killed_at < 1
        assert weft.child("control") == control
        assert "reason=SIGKILL" in weft.stderr
        assert weft.notified("READY=1") == 1


def test_a_killed_control_is_restarted(tmp_path: Path) -> None:
    with scripted(tmp_path) as weft:
        weft.until_notified("READY=1")
        router_starts = weft.notes.count("router start")
        os.kill(weft.child("control"), signal.SIGKILL)
        until_sync(lambda: weft.notes.count("control start") == 2, "control back")
        assert weft.notes.count("router start") - router_starts <= 1


def test_sighup_goes_to_control_even_before_it_listens(tmp_path: Path) -> None:
    with scripted(tmp_path, slow_s=0.5) as weft:
        until_sync(lambda: "child started child=control" in weft.stderr, "control started")
        weft.signal(signal.SIGHUP)
        until_sync(lambda: "control hup" in weft.notes, "SIGHUP passed on")
        weft.until_notified("READY=1")
        weft.signal(signal.SIGHUP)
        until_sync(lambda: weft.notes.count("control hup") == 2, "SIGHUP passed on")
        weft.until_notified("STATUS=reread", times=2)
        assert weft.notified("RELOADING=1") == 2


@pytest.mark.parametrize("who", ["control", "router"])
def test_a_startup_error_stops_the_node_with_one_line(tmp_path: Path, who: str) -> None:
    refuse = python_argv("import sys; sys.exit('weft: --port: 6783 is in use; choose another')")
    notes = tmp_path / "notes"
    control = (
        refuse if who == "control" else python_argv(CONTROL.replace(".send(X", ".send(Y"), notes, 0)
    )
    router = python_argv(ROUTER, notes, 0) if who == "control" else refuse
    with Supervised(tmp_path, control, router) as weft:
        assert weft.wait() == 1
        lines = [line for line in weft.stderr.splitlines() if " DEBUG " not in line]
        assert lines == ["weft: --port: 6783 is in use; choose another"]
        assert "router start" not in weft.notes, "the host was touched"
        assert weft.notified("READY=1") == 0


def test_exit_status_one_after_readiness_causes_a_restart(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    code = ROUTER + "\n"
    once = code.replace(
        "while True: time.sleep(60)",
        "time.sleep(1) if len(notes.read_text().split('router start')) < 3 else time.sleep(60)\n"
        "sys.exit(1)",
    )
    with Supervised(tmp_path, python_argv(CONTROL, notes, 0), python_argv(once, notes, 0)) as weft:
        until_sync(lambda: weft.notes.count("router start") == 2, "router started again")
        assert weft.process.poll() is None


def test_children_do_not_survive_a_killed_supervisor(tmp_path: Path) -> None:
    with scripted(tmp_path) as weft:
        weft.until_notified("READY=1")
        until_sync(lambda: "router start" in weft.notes, "router started")
        children = [weft.child("control"), weft.child("router")]
        weft.signal(signal.SIGKILL)
        weft.wait()
        until_sync(lambda: all(_gone(pid) for pid in children), "children gone")


def test_a_child_that_ignores_sigterm_is_killed(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    stubborn = ROUTER.replace("signal.SIGTERM, term", "signal.SIGTERM, signal.SIG_IGN")
    with Supervised(
        tmp_path, python_argv(CONTROL, notes, 0), python_argv(stubborn, notes, 0)
    ) as weft:
        until_sync(lambda: "router start" in weft.notes, "router started")
        weft.signal(signal.SIGTERM)
        assert weft.wait() == 0
        assert "child had to be killed" in weft.stderr
        assert weft.notes[-1] == "control stop"


def test_keep_alives_go_on_while_control_refuses_to_start(tmp_path: Path) -> None:
    """As with a mistake in the peers file. The router forwards, so the node has to stay."""
    broken = tmp_path / "broken"
    refusing = f"import pathlib, sys\nif pathlib.Path({str(broken)!r}).exists(): sys.exit(1)\n"
    control = python_argv(refusing + CONTROL, tmp_path / "notes", 0)
    router = python_argv(ROUTER, tmp_path / "notes", 0)
    with Supervised(tmp_path, control, router, WATCHDOG_USEC="200000") as weft:
        weft.until_notified("READY=1")
        until_sync(lambda: "router start" in weft.notes, "router started")
        broken.touch()
        os.kill(weft.child("control"), signal.SIGKILL)
        until_sync(lambda: weft.stderr.count("child died") >= 3, "control has failed again")
        weft.until_notified("WATCHDOG=1", times=weft.notified("WATCHDOG=1") + 3)
        assert not _gone(weft.child("router"))
        broken.unlink()
        until_sync(lambda: weft.notes.count("control start") == 2, "control back")
        assert weft.notes.count("router start") == 1


def test_a_router_that_cannot_be_executed_is_tried_again(tmp_path: Path) -> None:
    control = python_argv(CONTROL, tmp_path / "notes", 0)
    with Supervised(tmp_path, control, ["/nonexistent"]) as weft:
        until_sync(lambda: weft.stderr.count("cannot start child") == 4, "several attempts")


def test_notifications_from_other_processes_are_ignored(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    liar = (
        "from weftnet.base.sdnotify import Notifier\nNotifier().send(X_WEFT_ROUTER='ready')\n"
        + ROUTER
    )
    control = CONTROL.replace('; Notifier().send(X_WEFT_ROUTER="ready")', "")
    with Supervised(tmp_path, python_argv(control, notes, 0), python_argv(liar, notes, 0)) as weft:
        until_sync(lambda: "router start" in weft.notes, "router started")
        time.sleep(0.3)
        assert weft.notified("READY=1") == 0


def test_the_real_control_with_a_router(tmp_path: Path) -> None:
    link, api = tmp_path / "router.sock", tmp_path / "weave.sock"
    control = [sys.executable, "-m", "weftnet.cli", *control_arguments(tmp_path)]
    control += ["--control-socket", str(link), "--http-addr", str(api)]
    router = [
        sys.executable,
        "-m",
        "tests.control.router_link.fake_router",
        "--control-socket",
        str(link),
    ]

    def ready() -> bool:
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(5)
            try:
                client.connect(str(api))
                client.sendall(b"GET /status HTTP/1.0\r\n\r\n")
                return b" 200 " in client.recv(100)
            except OSError:
                return False

    with Supervised(tmp_path, control, router) as weft:
        weft.until_notified("READY=1")
        assert ready()
        killed_at = time.monotonic()
        os.kill(weft.child("router"), signal.SIGKILL)
        until_sync(lambda: weft.stderr.count("child started child=router") == 2, "router back")
        until_sync(ready, "ready again")
        assert time.monotonic() - killed_at < 2
        os.kill(weft.child("control"), signal.SIGKILL)
        until_sync(lambda: weft.stderr.count("child started child=control") == 2, "control back")
        until_sync(ready, "ready again with the same router")
        assert weft.stderr.count("child started child=router") == 2
        weft.signal(signal.SIGINT)
        assert weft.wait() == 0
    assert not link.exists()
    assert not api.exists()
