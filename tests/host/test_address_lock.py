"""Tests of the lock under which the addresses of bridges change."""

from __future__ import annotations

import anyio
import anyio.lowlevel
import pytest

from weftnet.base.errors import NoAddressError
from weftnet.host.addresses.environment import Environment, Use

pytestmark = pytest.mark.anyio


@pytest.fixture
def env() -> Environment:
    async def apply_rules(_bridge: str) -> None:
        """Do nothing: these tests change no address."""

    async def read_use(_address: object) -> Use:
        return Use.UNKNOWN

    return Environment("weave", None, None, apply_rules, read_use)


@pytest.mark.parametrize("fails", [False, True])
async def test_other_requests_run_only_while_one_waits_for_peers(
    env: Environment, fails: bool
) -> None:
    steps: list[str] = []
    responded = anyio.Event()

    async def wait() -> None:
        await responded.wait()
        if fails:
            raise NoAddressError("full")

    async def other() -> None:
        async with env.exclusive():
            steps.append("other begins")
            responded.set()
            await anyio.wait_all_tasks_blocked()
            steps.append("other ends")

    async with anyio.create_task_group() as tasks, env.exclusive():
        tasks.start_soon(other)
        await anyio.wait_all_tasks_blocked()
        steps.append("before")
        try:
            await env.unlocked(wait())
        except NoAddressError:
            steps.append("failed")
        else:
            steps.append("granted")
    assert steps == ["before", "other begins", "other ends", "failed" if fails else "granted"]


async def test_a_request_is_cancelled_only_while_it_waits_for_peers(env: Environment) -> None:
    steps: list[str] = []
    with anyio.CancelScope() as caller:
        async with env.exclusive():
            await env.unlocked(anyio.lowlevel.checkpoint())
            caller.cancel()
            await anyio.lowlevel.checkpoint()
            steps.append("changed")
            await env.unlocked(anyio.sleep_forever())
            steps.append("granted")
    assert (steps, caller.cancelled_caught) == (["changed"], True)
    async with env.exclusive():  # The lock is free again.
        pass


async def test_a_cancelled_wait_neither_waits_for_the_lock_nor_takes_it(env: Environment) -> None:
    caller, ended = anyio.CancelScope(), anyio.Event()

    async def request() -> None:
        with caller:
            async with env.exclusive():
                await env.unlocked(anyio.sleep_forever())
        ended.set()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(request)
        await anyio.wait_all_tasks_blocked()
        async with env.exclusive():
            caller.cancel()
            await anyio.wait_all_tasks_blocked()
            assert ended.is_set()
