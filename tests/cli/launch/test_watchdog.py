"""Tests of what the supervisor's watchdog treats as a hang, with real processes."""

from __future__ import annotations

import os
import signal
import socket
import time
from pathlib import Path

import pytest

from tests.cli.launch.supervised import Supervised, python_argv
from tests.control.processes import Running
from tests.waiting import until_sync

pytestmark = pytest.mark.slow

HANG_S = 1.0
#: A child with an event loop, which runs the code in the file NAME.fault once, when that appears.
CHILD = """
import ctypes, os, pathlib, resource, sys, time, anyio
from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import wait_for_activation
from weftnet.base.watchdog import keeping_alive, log_stacks_on_hang
from weftnet.linux.parent import die_with_parent
die_with_parent(); log_stacks_on_hang()
directory, name = pathlib.Path(sys.argv[1]), sys.argv[2]
def note(text):
    with (directory / "notes").open("a") as out: out.write(f"{name} {text}\\n")
def stage_fault():
    if (fault := directory / f"{name}.fault").exists():
        code = fault.read_text(); fault.unlink(); exec(code)
async def main():
    async with keeping_alive():
        await anyio.sleep(0.01)
        Notifier().send(READY=1, X_WEFT_ROUTER="ready"); note("start")
        while True:
            await anyio.sleep(0.05); stage_fault()
note(f"pid {os.getpid()}"); wait_for_activation(); stage_fault(); anyio.run(main)
"""
#: The parent of a vfork sleeps uninterruptibly until its child executes; this one waits at a FIFO.
BLOCK = """
fifo = directory / "fifo"; os.mkfifo(fifo)
libc, pid, actions = ctypes.CDLL(None), ctypes.c_int(), ctypes.create_string_buffer(256)
libc.posix_spawn_file_actions_init(actions)
libc.posix_spawn_file_actions_addopen(actions, 0, bytes(fifo), os.O_RDONLY, 0)
argv = (ctypes.c_char_p * 2)(b"true")
libc.posix_spawn(ctypes.byref(pid), b"/bin/true", actions, None, argv, None)  # without the GIL
"""


def _node(directory: Path, **environ: str) -> Supervised:
    control, router = (python_argv(CHILD, directory, name) for name in ("control", "router"))
    environ = {"HANG_S": str(HANG_S), "READY_FILE": str(directory / "ready"), **environ}
    return Supervised(directory, control, router, **environ)


def _stage(directory: Path, name: str, code: str) -> None:
    (directory / "next").write_text(code)
    (directory / "next").rename(directory / f"{name}.fault")


def _until_started(weft: Supervised, name: str, times: int = 1) -> None:
    until_sync(lambda: weft.notes.count(f"{name} start") == times, f"start {times} of {name}")


@pytest.mark.parametrize(
    ("name", "other", "fault"),
    [
        ("control", "router", "time.sleep(600)"),
        ("router", "control", "while True: pass"),
        ("control", "router", "os.kill(os.getpid(), 19)"),
    ],
    ids=["asleep", "endless-loop", "stopped"],
)
def test_a_hung_child_is_replaced_alone(tmp_path: Path, name: str, other: str, fault: str) -> None:
    with _node(tmp_path) as weft:
        _until_started(weft, "router")
        _stage(tmp_path, name, fault)
        _until_started(weft, name, 2)
        assert f"child hangs; ending it child={name}" in weft.stderr
        assert "in stage_fault" in weft.stderr, "the log says where it hung"
        assert "reason=SIGALRM" in weft.stderr
        assert (tmp_path / f"{name}.exits").read_text().endswith(" watchdog killed ALRM\n")
        assert weft.notes.count(f"{other} start") == 1
        until_sync((tmp_path / "ready").exists, "ready again")


def test_a_child_that_hangs_before_it_is_ready_is_replaced(tmp_path: Path) -> None:
    _stage(tmp_path, "control", "time.sleep(600)")
    with _node(tmp_path) as weft:
        weft.until_notified("READY=1")
        assert weft.stderr.count("child hangs") == 1, "the router has only waited for control"


def test_a_child_that_cannot_print_its_stacks_is_killed(tmp_path: Path) -> None:
    with _node(tmp_path) as weft:
        _until_started(weft, "router")
        _stage(tmp_path, "control", "os.dup2(os.pipe()[1], 2); os.write(2, bytes(1 << 20))")
        _until_started(weft, "control", 2)
        assert "reason=SIGKILL" in weft.stderr


def test_a_child_in_uninterruptible_sleep_is_unready_but_stays(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    with _node(tmp_path) as weft:
        _until_started(weft, "router")
        assert ready.exists()
        _stage(tmp_path, "router", BLOCK)
        try:
            until_sync(lambda: not ready.exists(), "not ready")
            time.sleep(HANG_S)
        finally:
            (tmp_path / "fifo").write_text("")
        until_sync(ready.exists, "ready again")
        assert weft.stderr.count("child is blocked in the kernel") == 1
        assert "child hangs" not in weft.stderr


def test_a_pause_of_the_whole_node_is_no_hang(tmp_path: Path) -> None:
    with _node(tmp_path) as weft:
        _until_started(weft, "router")
        pids = [weft.pid, weft.child("control"), weft.child("router")]
        for signum, wait_s in ((signal.SIGSTOP, 2 * HANG_S), (signal.SIGCONT, HANG_S)):
            for pid in pids:
                os.kill(pid, signum)
            time.sleep(wait_s)
        assert "child hangs" not in weft.stderr


def test_a_child_that_gets_no_cpu_does_not_hang(tmp_path: Path) -> None:
    """The child stays busy for three time-outs, and this test takes its CPU meanwhile."""
    allowed = os.sched_getaffinity(0)
    one = {min(allowed)}
    with _node(tmp_path) as weft:
        _until_started(weft, "router")
        os.sched_setaffinity(weft.child("control"), one)
        os.sched_setscheduler(weft.child("control"), os.SCHED_IDLE, os.sched_param(0))
        end_s = time.monotonic() + 3 * HANG_S
        os.sched_setaffinity(0, one)
        try:
            _stage(tmp_path, "control", f"while time.monotonic() < {end_s}: pass")
            while time.monotonic() < end_s:
                pass
        finally:
            os.sched_setaffinity(0, allowed)
        os.sched_setaffinity(weft.child("control"), allowed)
        assert "child hangs" not in weft.stderr


def test_a_child_without_free_descriptors_does_not_hang(tmp_path: Path) -> None:
    with _node(tmp_path) as weft:
        _until_started(weft, "router")
        _stage(tmp_path, "control", "resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))")
        time.sleep(2 * HANG_S)
        assert "child hangs" not in weft.stderr
        assert "child died" not in weft.stderr


def test_a_stranger_cannot_end_a_child_by_filling_the_socket(tmp_path: Path) -> None:
    """A keep-alive is lost while the queue is full, so silence proves nothing then."""
    with _node(tmp_path) as weft, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as stranger:
        _until_started(weft, "router")
        variables = Path(f"/proc/{weft.child('control')}/environ").read_text().split("\0")
        address = next(each for each in variables if each.startswith("NOTIFY_SOCKET=@"))
        _stage(tmp_path, "control", "time.sleep(600)")
        for _ in range(40):
            stranger.sendto(b"X=1", "\0" + address.partition("@")[2])
            time.sleep(HANG_S / 20)
        assert "child hangs" not in weft.stderr
        _until_started(weft, "control", 2)


def test_a_standby_whose_child_hangs_is_not_ready_and_ends(tmp_path: Path) -> None:
    with _node(tmp_path, STANDS_BY="1") as weft:
        until_sync((tmp_path / "ready").exists, "standing by")
        time.sleep(2 * HANG_S)
        assert "child hangs" not in weft.stderr
        pid = next(int(each.split()[2]) for each in weft.notes if each.startswith("router pid"))
        os.kill(pid, signal.SIGSTOP)
        assert weft.wait() == 1
        assert not (tmp_path / "ready").exists()


def test_keep_alives_do_not_make_a_standby_announce_itself_again(tmp_path: Path) -> None:
    with _node(tmp_path, STANDS_BY="1") as weft:
        until_sync((tmp_path / "ready").exists, "standing by")
        time.sleep(HANG_S)
        assert weft.stderr.count("standing by for the node that runs here") == 1


def test_a_ready_file_that_cannot_be_written_is_written_later(tmp_path: Path) -> None:
    ready = tmp_path / "missing" / "ready"
    with _node(tmp_path, READY_FILE=str(ready)) as weft:
        _until_started(weft, "router")
        ready.parent.mkdir()
        until_sync(ready.exists, "the ready file")
        assert weft.stderr.count("cannot update the ready file") == 1


def test_under_systemd_a_blocked_loop_is_excused_and_a_hung_one_is_reported(tmp_path: Path) -> None:
    watched = "import os; os.environ['WATCHDOG_PID'] = str(os.getpid())\n" + CHILD
    argv = python_argv(watched, tmp_path, "router")[1:]
    with Running(tmp_path, argv, WATCHDOG_USEC=str(round(HANG_S * 1e6))) as router:
        router.until_notified("READY=1")
        _stage(tmp_path, "router", BLOCK)
        until_sync((tmp_path / "fifo").exists, "blocked")
        try:
            router.until_notified("WATCHDOG=1", router.notified("WATCHDOG=1") + 6)
        finally:
            (tmp_path / "fifo").write_text("")
        assert not router.notified("WATCHDOG=trigger")
        _stage(tmp_path, "router", "time.sleep(600)")
        router.until_notified("WATCHDOG=trigger")
