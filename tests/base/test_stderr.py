"""Tests of a process's standard error when its reader stalls or its disk is full."""

import subprocess
import sys

import pytest

from weftnet.base.stderr import QUEUE_LINES

PRELUDE = """
import logging, sys, time
from weftnet.base import log
from weftnet.base.stderr import log_problem, queue_stderr
queue_stderr()
log.setup()
"""
LINES = 2 * QUEUE_LINES
FLOOD = f"for number in range({LINES}): print(f'{{number:099}}', file=sys.stderr)\n"


def start(script, **streams):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | streams
    return subprocess.Popen([sys.executable, "-uc", PRELUDE + script], text=True, **pipes)


def test_messages_and_a_last_traceback_arrive_in_order():
    with start("print('first', file=sys.stderr); logging.warning('second'); 1 / 0") as process:
        lines = process.communicate(timeout=60)[1].splitlines()
    assert lines[0] == "first"
    assert lines[1].endswith(" second")
    assert lines[-1].startswith("ZeroDivisionError")


def test_a_stalled_reader_loses_whole_lines_and_learns_how_many():
    with start(FLOOD + "print('done'); input()") as process:
        assert process.stdout.readline() == "done\n"
        numbers = []
        while "dropped" not in (line := process.stderr.readline()):
            numbers.append(int(line))
            assert len(line) == 100
        process.communicate("\n", timeout=60)
    assert numbers == sorted(numbers)
    assert line.endswith(f"log lines were dropped count={LINES - len(numbers)}\n")


@pytest.mark.slow
def test_a_process_exits_although_nobody_reads():
    script = "while not log_problem(): time.sleep(0.05)\nprint(log_problem()); sys.exit(3)"
    with start(FLOOD + script) as process:
        assert process.wait(60) == 3
        assert "has taken nothing for" in process.stdout.read()


def test_a_full_disk_is_no_error_for_the_writer():
    script = "print('x', file=sys.stderr)\nwhile not log_problem(): pass\nprint(log_problem())"
    with open("/dev/full", "w") as full, start(script, stderr=full) as process:  # noqa: PTH123
        assert process.communicate(timeout=60)[0] == "No space left on device\n"
    assert process.returncode == 0
