"""Tests of the trigger by which one task wakes another."""

import anyio
import pytest

from weftnet.base.trigger import Notification, Trigger

pytestmark = pytest.mark.anyio


async def test_requests_before_the_wait_make_one_round():
    trigger = Trigger()
    trigger.set()
    trigger.set()
    assert await trigger.wait()
    assert not await trigger.wait(0)


async def test_a_request_during_a_round_makes_another():
    trigger = Trigger()
    trigger.set()
    await trigger.wait()
    trigger.set()
    assert await trigger.wait(0)


async def test_requests_during_the_debounce_join_the_first():
    trigger = Trigger()
    trigger.set()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(lambda: trigger.wait(debounce_s=0.2))
        await anyio.wait_all_tasks_blocked()
        trigger.set()
    assert not trigger.is_set()


async def test_clearing_does_not_strand_a_waiting_task():
    trigger = Trigger()
    with anyio.fail_after(5):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(trigger.wait)
            await anyio.wait_all_tasks_blocked()
            trigger.clear()
            trigger.set()


async def test_a_notification_wakes_all_present_waiters_and_no_later_one():
    changed = Notification()
    with anyio.fail_after(5):
        async with anyio.create_task_group() as tasks:
            for _ in range(3):
                tasks.start_soon(changed.wait)
            await anyio.wait_all_tasks_blocked()
            changed.notify_all()
    with anyio.move_on_after(0.01) as scope:
        await changed.wait()
    assert scope.cancelled_caught
