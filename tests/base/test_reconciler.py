"""Tests of the background tasks that keep running after an error."""

import contextlib
import logging

import anyio
import pytest

from tests.waiting import until
from weftnet.base.errors import ConfigError
from weftnet.base.reconciler import Reconciler, failing_tasks, keep_running

pytestmark = [pytest.mark.anyio, pytest.mark.fake_clock]

RETRY_S = (0.1, 0.4)


class Work:
    """Work that raises ``error`` while that is set, and records the times of its rounds."""

    def __init__(self, error=None):
        self.error = error
        self.times = []

    async def __call__(self):
        self.times.append(anyio.current_time())
        if self.error is not None:
            raise self.error

    @property
    def gaps(self):
        return [after - before for before, after in zip(self.times, self.times[1:], strict=False)]


@contextlib.asynccontextmanager
async def running(task):
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(task)
        yield
        tasks.cancel_scope.cancel()


async def test_only_a_request_starts_a_round_and_many_make_one():
    work = Work()
    reconciler = Reconciler("work", work, debounce_s=0.1)
    async with running(reconciler.run):
        await anyio.sleep(0.3)
        assert not work.times
        reconciler.request()
        await anyio.sleep(0.02)
        reconciler.request()
        await anyio.sleep(0.4)
    assert len(work.times) == 1


async def test_the_interval_is_read_again_after_each_round():
    work = Work()
    reconciler = Reconciler("work", work, interval_s=lambda: 0.1 if len(work.times) < 3 else None)
    async with running(lambda: reconciler.run(at_once=True)):
        await anyio.sleep(1)
    assert len(work.times) == 3


async def test_requests_do_not_shorten_the_pause():
    work = Work()
    reconciler = Reconciler("work", work, pause_s=0.3)
    async with running(reconciler.run):
        while len(work.times) < 3:
            reconciler.request()
            await anyio.sleep(0.02)
    assert min(work.gaps) >= 0.29


async def test_any_error_is_retried_with_back_off_listed_and_logged_once(caplog):
    caplog.set_level(logging.INFO, "weftnet.base.reconciler")
    work = Work(RuntimeError("can't start new thread"))
    reconciler = Reconciler("read the links", work, retry_s=RETRY_S)
    async with running(lambda: reconciler.run(at_once=True)):
        await until(lambda: len(work.times) >= 4)
        assert failing_tasks() == {"read the links": "RuntimeError: can't start new thread"}
        work.error = None
        await until(lambda: not reconciler.last_error)
        assert not failing_tasks()
    assert all(gap >= 0.9 * least for gap, least in zip(work.gaps, (0.1, 0.2, 0.4), strict=False))
    failed, recovered = caplog.records
    assert failed.exc_info
    assert recovered.message == "task recovered"


async def test_an_expected_error_is_left_to_its_owner():
    error = ExceptionGroup("", [ConfigError("the disk is full")])
    reconciler = Reconciler("store", Work(error), expected=(ConfigError,))
    async with running(lambda: reconciler.run(at_once=True)):
        await anyio.sleep(0.1)
        assert reconciler.last_error == "the disk is full"
        assert not failing_tasks()


async def test_a_request_shortens_the_back_off_to_the_first_delay():
    work = Work(OSError("no"))
    reconciler = Reconciler("work", work, retry_s=(0.1, 100))
    async with running(reconciler.run):
        with anyio.fail_after(20):
            while len(work.times) < 10:
                reconciler.request()
                await anyio.sleep(0.02)
    assert min(work.gaps) >= 0.09
    assert not failing_tasks()


async def test_a_task_is_started_again_until_it_runs_steadily(monkeypatch):
    monkeypatch.setattr("weftnet.base.reconciler._STEADY_S", 0.2)
    work = Work(OSError("no socket"))

    async def watch():
        await work()
        await anyio.sleep_forever()

    async with running(lambda: keep_running("watch", watch, retry_s=RETRY_S)):
        await anyio.sleep(0.2)
        assert failing_tasks() == {"watch": "no socket"}
        work.error = None
        await until(lambda: not failing_tasks())


async def test_a_task_that_returns_is_done():
    work = Work()
    await keep_running("once", work)
    assert len(work.times) == 1
