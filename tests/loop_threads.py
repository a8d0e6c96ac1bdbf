"""A pytest plugin that gives each event loop its own worker threads.

anyio has one pool of threads for the whole process. But many tests run a loop in a thread that has
entered a network namespace, and a worker stays in the namespace of the thread that started it.
"""

from __future__ import annotations

from anyio._backends import _asyncio
from anyio.lowlevel import RunVar

_POOL = RunVar[_asyncio.WorkerThreadPool]("pool of worker threads")


class _PoolOfEachLoop:
    def submit(self, *job):
        if (pool := _POOL.get(None)) is None:
            _POOL.set(pool := _asyncio.WorkerThreadPool())
        return pool.submit(*job)


def pytest_configure() -> None:
    _asyncio._threadpool = _PoolOfEachLoop()
