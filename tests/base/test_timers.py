"""Tests of the task that runs callbacks at their deadlines, and of rounding times to ticks."""

from __future__ import annotations

import time

import anyio
import pytest

from weftnet.base.timers import TimerTask, last_tick


def test_a_time_on_a_tick_stays_on_it() -> None:
    origin = -1798319284.123456
    at = last_tick(1000.0, 0.2, origin)
    assert 999.8 < at <= 1000.0
    for _ in range(1000):
        before, at = at, last_tick(at + 1.0, 0.2, origin)
        assert at - before == pytest.approx(1.0, abs=1e-3)


@pytest.mark.anyio
async def test_an_earlier_deadline_wakes_the_task() -> None:
    called: list[str] = []
    done = anyio.Event()

    def on_due(key: str, now: float) -> None:
        called.append(key)
        if len(called) < 3:
            timers.set_by(key, now + 0.01)
        else:
            done.set()

    timers = TimerTask(on_due, "run its timers")
    timers.set_by("late", time.monotonic() + 3600)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(timers.run)
        await anyio.wait_all_tasks_blocked()
        timers.set_by("soon", time.monotonic())
        await done.wait()
        tasks.cancel_scope.cancel()
    assert called == ["soon"] * 3


@pytest.mark.anyio
async def test_a_call_that_fails_is_repeated_and_delays_no_other() -> None:
    called: list[str] = []
    done = anyio.Event()

    def on_due(key: str, _now: float) -> None:
        called.append(key)
        if len(called) == 1:
            raise OSError("no descriptor")
        if len(called) == 3:
            done.set()

    timers = TimerTask(on_due, "run its timers")
    timers.set_by("failing", 1.0)
    timers.set_by("other", 2.0)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(timers.run)
        await done.wait()
        tasks.cancel_scope.cancel()
    assert called == ["failing", "other", "failing"]
