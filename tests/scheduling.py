"""Helper that secures CPU time for tests that must reach a packet rate, even on a busy machine."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress


@contextmanager
def on_a_whole_cpu() -> Iterator[None]:
    """Let no other process preempt this thread, if its cgroup allows that. Keep the block short."""
    before = os.sched_getscheduler(0), os.sched_getparam(0)
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    try:
        yield
    finally:
        os.sched_setscheduler(0, *before)
