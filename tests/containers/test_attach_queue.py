"""Tests of the order of concurrent attaches, and of the disk flushes that they need."""

from __future__ import annotations

from contextlib import ExitStack, nullcontext
from ipaddress import ip_interface
from pathlib import Path

import anyio
import pytest

from tests.containers.attached_node import on_a_host, running
from tests.containers.wires import new_netns
from tests.state.flushes import Flushes, until
from weftnet.base.errors import WriteError
from weftnet.containers.attach_queue import SLOTS, AttachQueue
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.records import Attachment
from weftnet.linux.netns import Netns
from weftnet.state import disk


async def fill(queue: AttachQueue) -> None:
    for _ in range(SLOTS):
        await queue.acquire(0)


@pytest.mark.anyio
async def test_an_older_attach_resumes_before_younger_ones_begin() -> None:
    queue, order = AttachQueue(), list[str]()
    given_up = anyio.CancelScope()

    async def begin_young() -> None:
        async with queue.slot(3):
            order.append("young")

    async def begin_gone() -> None:
        with given_up:
            async with queue.slot(2):
                order.append("gone")

    async def resume_old() -> None:
        async with queue.slot(1):
            order.append("old")

    await fill(queue)
    async with anyio.create_task_group() as tasks:
        for each in (begin_young, begin_gone, resume_old):
            tasks.start_soon(each)
            await anyio.wait_all_tasks_blocked()
        given_up.cancel()
        await anyio.wait_all_tasks_blocked()
        queue.release()
    assert order == ["old", "young"]
    with anyio.fail_after(30):
        await queue.acquire(0)  # no slot is lost


@on_a_host
async def test_attaches_get_their_slots_in_order_and_one_that_leaves_leaks_nothing(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as node:
        queue = node.attachments.host.queue
        await fill(queue)
        given_up = anyio.CancelScope()

        async def attach(name: str, netns: Netns) -> None:
            with given_up if name == "c2" else nullcontext():
                await node.attach(name, netns)

        with ExitStack() as held:
            spaces = {f"c{number}": held.enter_context(new_netns()) for number in range(6)}
            async with anyio.create_task_group() as tasks:
                for name, netns in spaces.items():
                    tasks.start_soon(attach, name, netns)
                await until(lambda: len(queue._waiting) == len(spaces))
                given_up.cancel()
                queue.release()
            del spaces["c2"]
            assert [each.container for each in node.attachments.registry.records] == list(spaces)
            assert {each.container for each in node.store.load()} == {*node.owned()} == {*spaces}


@on_a_host
async def test_an_attach_needs_two_flushes_and_a_detach_two(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        with new_netns() as first, new_netns() as second:
            await node.attach("first", first)
            flushes = Flushes(node.state)
            await node.attach("second", second)
            assert flushes.count == 2
            await node.detach("second")
            assert flushes.count == 4


@on_a_host
async def test_attaches_that_wait_for_the_disk_share_its_flushes_and_hold_no_slot(
    tmp_path: Path,
) -> None:
    count = 5 * SLOTS
    async with running(tmp_path) as node:
        flushes = Flushes(node.state)
        with ExitStack() as held:
            async with anyio.create_task_group() as tasks:
                with flushes.held():
                    for number in range(count):  # their addresses are of another IPAM
                        request = AttachRequest(
                            f"c{number}",
                            held.enter_context(new_netns()),
                            fixed=(ip_interface(f"192.168.7.{number + 1}/24"),),
                        )
                        tasks.start_soon(node.attachments.attach, request)
                    await fill(queue := node.attachments.host.queue)
                    await until(lambda: flushes.count == 1)
                    await anyio.wait_all_tasks_blocked()
                await until(lambda: len(queue._waiting) == count)
                assert flushes.count <= 2
                queue.release()
            assert len(node.store.load()) == count


@on_a_host
async def test_an_attach_behind_a_stalled_write_gets_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as node:
        monkeypatch.setattr(disk, "STALL_S", 0.2)
        flushes = Flushes(node.state)
        with new_netns() as netns:
            async with anyio.create_task_group() as tasks:
                with flushes.held():
                    tasks.start_soon(node.state.commits.commit, lambda _: None)
                    await until(lambda: flushes.count == 1)
                    with pytest.raises(WriteError, match="the disk has not responded"):
                        await node.attach("second", netns)
            assert (node.store.load(), node.owned()) == ([], {})


@on_a_host
async def test_the_releases_after_a_boot_share_their_flushes(tmp_path: Path) -> None:
    count = 60
    async with running(tmp_path) as node:
        allocator = node.attachments.allocations.allocator
        assert allocator is not None
        for name in map("c{}".format, range(count)):
            addresses = (await allocator.allocate(name),)
            record = Attachment(name, "eth0", name, "weave", name, addresses=addresses)
            await node.store.write(record.key, record)
    async with running(tmp_path) as node:
        assert (node.store.load(), node.owned()) == ([], {})
        allocator = node.attachments.allocations.allocator
        assert allocator is not None
        assert allocator.commits < count / 4


@pytest.mark.slow
@on_a_host
async def test_the_pages_that_an_attach_writes_do_not_grow_with_the_containers(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as node:

        async def pages() -> int:
            node.state.rows("PRAGMA wal_checkpoint(TRUNCATE)")
            with new_netns() as netns:
                await node.attach("probe", netns)
                await node.detach("probe")
            return int(node.state.rows("PRAGMA wal_checkpoint")[0][1])

        await pages()
        with_none = await pages()
        allocator = node.attachments.allocations.allocator
        assert allocator is not None
        async with anyio.create_task_group() as tasks:
            for name in map("c{}".format, range(2500)):
                record = Attachment(name, "eth0", name, "weave", name, memo="m" * 400)
                tasks.start_soon(node.store.write, record.key, record)
                tasks.start_soon(allocator.allocate, name, allocator.universe)
        assert await pages() <= with_none + 6  # a page that is split, or joined, has neighbours


@on_a_host
async def test_attaches_that_wait_for_an_address_hold_up_no_other(tmp_path: Path) -> None:
    async with running(tmp_path, init="observer") as node:
        with new_netns() as waiting, new_netns() as other:
            async with anyio.create_task_group() as tasks:
                for number in range(2 * SLOTS):
                    tasks.start_soon(node.attach, f"c{number}", waiting)
                await anyio.wait_all_tasks_blocked()
                await node.attach("plain", other, "192.168.7.1/24")
                assert node.attachments.view().pending == 2 * SLOTS
                tasks.cancel_scope.cancel()
