"""Tests of blocking calls on a host that can start no thread."""

import contextlib
import subprocess
import sys
import threading
import time

import anyio
import pytest

from weftnet.base.threads import run_in_thread

pytestmark = pytest.mark.anyio


@contextlib.asynccontextmanager
async def without_further_threads():
    """Leave one worker, and have the C library refuse any further thread."""
    await run_in_thread(int)
    threading.stack_size(1 << 60)
    try:
        with anyio.fail_after(20):
            yield
    finally:
        threading.stack_size(0)


async def test_calls_take_turns_on_the_existing_worker():
    done = []

    async def call(number):
        await run_in_thread(time.sleep, 0.01)
        done.append(number)

    async with without_further_threads(), anyio.create_task_group() as tasks:
        for number in range(5):
            tasks.start_soon(call, number)
    assert sorted(done) == list(range(5))


async def test_a_function_that_cannot_start_its_own_thread_is_not_called_again():
    async with without_further_threads():
        with pytest.raises(RuntimeError, match="can't start new thread"):
            await run_in_thread(threading.Thread(target=int).start)


def test_an_idle_worker_does_not_end():
    """It runs in a new process, since the tests have their own pools of threads."""
    script = """
import threading, time, anyio
from anyio._backends import _asyncio
from weftnet.base.threads import run_in_thread
_asyncio._threadpool = _asyncio.WorkerThreadPool(max_idle_time=0.01)
anyio.run(run_in_thread, int)
time.sleep(0.2)
print(threading.active_count())
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "2\n"
