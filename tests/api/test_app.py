"""Tests that responses which any user may request cost a bounded share of the CPU time."""

from __future__ import annotations

import itertools

import anyio
import anyio.lowlevel
import pytest

from weftnet.api.app import PacedResponse


@pytest.mark.anyio
async def test_waiting_requests_share_a_response_and_none_gets_an_old_one() -> None:
    numbers = itertools.count()
    got: list[bytes] = []

    async def make() -> bytes:
        await anyio.lowlevel.checkpoint()
        return b"%d" % next(numbers)

    async def request() -> None:
        got.append(await page.get())

    page = PacedResponse(make)
    await request()
    async with anyio.create_task_group() as tasks:
        for _ in range(50):
            tasks.start_soon(request)
    await request()
    assert got == [b"0", *[b"1"] * 50, b"2"]
