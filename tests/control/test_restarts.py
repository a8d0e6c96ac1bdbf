"""Tests of the record of process restarts, and of the warning about a crash loop."""

import os
import re
import shlex
import signal
import subprocess
import time
from pathlib import Path

import pytest

from weftnet.control.restarts import Exit, RestartLog, restart_warnings

UNITS = Path(__file__).parents[2] / "deploy" / "systemd"


@pytest.fixture
def restarts(tmp_path):
    return RestartLog(tmp_path / "router.sock")


def said(restarts):
    return [f"{each.process} {each.reason}" for each in restarts.recent(time.time())]


@pytest.mark.parametrize(
    ("status", "has_hung", "reason"),
    [
        (-signal.SIGKILL, False, "was killed by SIGKILL, perhaps by the OOM killer"),
        (-signal.SIGKILL, True, "hung, and was ended by the watchdog"),
        (-signal.SIGSEGV, False, "was killed by SIGSEGV"),
        (-40, False, "was killed by signal 40"),
        (3, False, "exited with status 3"),
    ],
)
def test_the_reason_for_the_end_of_a_child(restarts, status, has_hung, reason):
    restarts.add("router", status, has_hung=has_hung)
    assert said(restarts) == [f"router {reason}"]


def test_the_unit_records_crashes_and_no_planned_stop(restarts, tmp_path):
    (line,) = re.findall(
        r"^ExecStopPost=-\+(.*)", (UNITS / "weft.service").read_text(), re.MULTILINE
    )
    argv = shlex.split(re.sub(r"([$%])\1", r"\1", line).replace("/run/weave", str(tmp_path)))

    def stop(words):
        named = zip(("SERVICE_RESULT", "EXIT_CODE", "EXIT_STATUS"), words.split(), strict=False)
        subprocess.run(argv, env=os.environ | dict(named), check=False)

    for words in ("success exited 0", "timeout killed KILL", "exit-code exited 78"):
        stop(words)
    assert not list(tmp_path.iterdir())
    for words in ("exit-code exited 1", "watchdog killed ALRM", "oom-kill killed KILL", "protocol"):
        stop(words)
    assert said(restarts) == [
        "node exited with status 1",
        "node hung, and was ended by the watchdog",
        "node was ended by the OOM killer",
        "node ended without a shutdown, as by SIGKILL or the OOM killer",
    ]
    for _ in range(20):
        stop("signal killed KILL")
    assert len(said(restarts)) == 20


def test_control_records_only_a_crash_that_nobody_else_has(restarts, tmp_path):
    restarts.control_started()
    restarts.control_stops()
    restarts.control_started()
    assert said(restarts) == []
    restarts.add("control", 1, has_hung=False)
    restarts.control_started()
    assert len(said(restarts)) == 1
    restarts.control_started()
    assert said(restarts)[1].startswith("control ended without a shutdown")
    restarts.forget()
    assert not list(tmp_path.iterdir())


def test_damaged_old_and_surplus_lines_are_left_out(restarts, tmp_path):
    (tmp_path / "node.exits").write_bytes(b"\n\xff x\nnan\ninf\n1 signal killed KILL\n")
    for _ in range(30):
        restarts.add("router", 1, has_hung=False)
    assert said(restarts) == ["router exited with status 1"] * 20
    RestartLog(tmp_path / "gone" / "router.sock").add("router", 1, has_hung=False)


def warns(times_s, now_s):
    return bool(list(restart_warnings([Exit(at_s, "control") for at_s in times_s], now_s)))


@pytest.mark.parametrize("period_s", [0.1, 10, 45, 300, 600])
def test_a_loop_has_a_warning_throughout(period_s):
    times_s = [period_s * number for number in range(5)]
    for count in range(2, 6):
        assert warns(times_s[:count], times_s[count - 1] + 1.9 * period_s)
    assert not warns(times_s, times_s[-1] + max(61, 2.1 * period_s))


def test_single_restarts_have_no_warning():
    assert not warns([0], 1)
    assert not warns([0, 601], 602)
    assert not list(restart_warnings([Exit(0, "control"), Exit(1, "router")], 2))
