"""Tests of when one CNI call restarts the time-out of others, and of the cause a time-out names."""

from __future__ import annotations

import time
from pathlib import Path

import anyio
import pytest

from weftnet.cni.call_order import CallOrder
from weftnet.containers.attach_queue import AttachQueue
from weftnet.containers.delays import Delays, Usage
from weftnet.ipam.status import Waiting, WaitReason
from weftnet.state.disk import DiskWatch


def delays(*waiting: Waiting) -> Delays:
    return Delays(DiskWatch(Path("/data.db")), AttachQueue(), lambda: waiting)


@pytest.mark.anyio
async def test_a_success_restarts_the_time_of_later_calls_only() -> None:
    order = CallOrder(delays())
    with order.entered() as earlier, order.entered() as place, order.entered() as later:
        before = earlier.since, later.since
        order.succeeded(place)
        assert earlier.since is before[0]
        assert later.since.at_s > before[1].at_s


@pytest.mark.parametrize(
    ("disk_s", "cpu_s", "cause"),
    [
        (90, 10, "the disk is slow: flushes of /data.db took 90.0 s"),
        (10, 90, "the node is short of CPU time; give it more, or start fewer containers at once"),
        (10, 10, ""),
    ],
)
def test_the_cause_is_what_took_most_of_the_time(disk_s: float, cpu_s: float, cause: str) -> None:
    measured = delays(Waiting("other", "a free address", WaitReason.RING))
    now = measured.usage()
    since = Usage(now.at_s - 100, now.disk_s - disk_s, now.cpu_s - cpu_s, now.interfaces_s)
    assert measured.cause("c1", since) == cause


def test_work_counts_as_cpu_time() -> None:
    measured = delays()
    since, end_s = measured.usage(), time.process_time() + 0.2
    while time.process_time() < end_s:
        pass
    assert "short of CPU time" in measured.cause("c1", since)


@pytest.mark.anyio
async def test_a_wait_for_interfaces_counts_while_it_lasts_and_afterwards() -> None:
    queue = AttachQueue()
    measured = Delays(DiskWatch(Path("/data.db")), queue, tuple)
    since = measured.usage()._replace(cpu_s=1e9)  # whatever else the machine does
    async with queue.slot(0), queue.slot(0):
        await anyio.sleep(0.05)
        assert measured.cause("c1", since).startswith("the kernel is slow")
    busy_s = queue.busy_s()
    assert 0.04 < busy_s <= time.monotonic() - since.at_s
    await anyio.sleep(2 * busy_s)
    assert queue.busy_s() == busy_s
    assert measured.cause("c1", since) == ""


def test_the_wait_for_an_address_comes_first() -> None:
    measured = delays(Waiting("c1:eth1", "a free address", WaitReason.RING))
    assert measured.cause("c1", Usage(0, -1e9, 0, 0)) == "it waits for a free address"
