"""Tests that all tasks that wait for a job share one run of the job."""

from __future__ import annotations

import anyio
import pytest

from weftnet.base.shared_run import SharedRun

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(
    ("cancelled", "expected"), [(None, [1, 2, 3]), (0, [1, 2, 3]), (2, [1, 3])]
)
async def test_tasks_that_arrive_during_a_run_share_the_next(
    cancelled: int | None, expected: list[int]
) -> None:
    runs: list[list[int]] = []
    may_end = anyio.Event()
    scopes = [anyio.CancelScope() for _ in range(4)]

    async def job(items: list[int]) -> None:
        runs.append(items)
        await may_end.wait()

    async def join(number: int) -> None:
        with scopes[number]:
            await shared.join(number)

    shared = SharedRun(job)
    async with anyio.create_task_group() as tasks:
        for number in range(4):
            tasks.start_soon(join, number)
            await anyio.wait_all_tasks_blocked()
        if cancelled is not None:
            scopes[cancelled].cancel()
            await anyio.wait_all_tasks_blocked()
        may_end.set()
    assert runs == [[0], expected]


async def test_a_failed_run_satisfies_no_waiting_task() -> None:
    failed: list[int] = []

    async def job(_: list[int]) -> None:
        await anyio.wait_all_tasks_blocked()
        raise OSError

    async def join(number: int) -> None:
        with pytest.raises(OSError):
            await shared.join(number)
        failed.append(number)

    shared = SharedRun(job)
    async with anyio.create_task_group() as tasks:
        for number in range(3):
            tasks.start_soon(join, number)
    assert sorted(failed) == [0, 1, 2]
