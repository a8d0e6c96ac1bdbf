"""A pytest plugin whose clock skips the time in which an async test only waits.

A test with the marker ``fake_clock`` keeps its real sockets and threads, but must not wait for
another process. uvloop reads the clock in C, where the plugin cannot change it. On uvloop the test
therefore runs in real time, and is marked ``slow``.
"""

from __future__ import annotations

import selectors
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

#: After so much real time without work, the clock advances by a step. Small steps make a thread
#: that was wrongly taken for idle no later than a busy machine does.
_IDLE_S: Final = 0.001
_STEP_S: Final = 0.02


def _threads_sleep() -> bool:
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # the thread has ended
            state = (task / "stat").read_text().rpartition(")")[2].split()[0]
            if state != "S" and int(task.name) != threading.get_native_id():
                return False
    return True


@pytest.fixture
def _fake_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monotonic, select = time.monotonic, selectors.DefaultSelector.select
    thread, skipped_s = threading.get_ident(), 0.0

    def skipping(selector, timeout=None):
        nonlocal skipped_s
        if timeout is None or timeout <= _IDLE_S:
            return select(selector, timeout)
        if threading.get_ident() != thread:  # the loop of a server follows the clock
            return select(selector, _IDLE_S)
        if not select(selector, _IDLE_S) and _threads_sleep() and not select(selector, 0):
            skipped_s += min(timeout - _IDLE_S, _STEP_S)
        return select(selector, 0)

    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + skipped_s)
    monkeypatch.setattr(selectors.DefaultSelector, "select", skipping)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Give a marked test the clock, or the marker ``slow``."""
    if item.get_closest_marker("fake_clock"):
        if item.callspec.params["anyio_backend"][1]["use_uvloop"]:
            item.add_marker(pytest.mark.slow)
        else:  # a new list, since all parameters of a function share one
            item.fixturenames = ["_fake_clock", *item.fixturenames]
