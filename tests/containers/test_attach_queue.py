"""The order of concurrent attaches, and those that are not begun."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import anyio
import pytest

from tests.containers.attached_node import on_a_host, running
from tests.containers.wires import new_netns
from weftnet.base.errors import RequestCancelledError, WriteError
from weftnet.containers import records
from weftnet.containers.attach_queue import SLOTS, AttachQueue
from weftnet.containers.records import Attachment, AttachmentStore, Key
from weftnet.state import store as state


async def fill(queue: AttachQueue) -> None:
    for _ in range(SLOTS):
        await queue.acquire(0)


@pytest.mark.anyio
async def test_an_older_attach_resumes_before_younger_ones_begin() -> None:
    queue, order = AttachQueue(), list[str]()
    young, gone, old = map(queue.ticket, (3, 2, 1))
    given_up = anyio.CancelScope()

    async def begin_young() -> None:
        async with young.slot():
            order.append("young")

    async def begin_gone() -> None:
        with given_up:
            async with gone.slot():
                order.append("gone")

    async def resume_old() -> None:
        async with old.slot(is_last=True):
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
    assert not await queue.acquire(0), "no slot is lost"


@pytest.mark.parametrize(
    ("waited_s", "duration_s", "begins"), [(900, 10, True), (900, 90, False), (100, 900, True)]
)
@pytest.mark.anyio
async def test_an_attach_that_cannot_finish_in_time_is_not_begun(
    waited_s: float, duration_s: float, begins: bool
) -> None:
    now, begun = anyio.current_time(), list[bool]()
    queue = AttachQueue(lambda: now)
    queue.last_duration_s = duration_s

    async def attach() -> None:
        with anyio.CancelScope(deadline=now + 1000):
            try:
                async with queue.ticket().slot():
                    begun.append(True)
            except RequestCancelledError:
                begun.append(False)

    await fill(queue)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(attach)
        await anyio.wait_all_tasks_blocked()
        now += waited_s
        queue.release()
    assert begun == [begins]


@on_a_host
async def test_attaches_that_wait_for_a_slot_cost_nothing(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        queue = node.attachments._queue
        await fill(queue)
        with ExitStack() as held:
            spaces = {f"c{number}": held.enter_context(new_netns()) for number in range(6)}
            async with anyio.create_task_group() as tasks:
                for name, netns in spaces.items():
                    tasks.start_soon(node.attach, name, netns)
                    await anyio.wait_all_tasks_blocked()
                assert node.store.load() == []
                queue.release()
            assert [each.container for each in node.attachments.registry.records] == list(spaces)


@on_a_host
async def test_attaches_that_wait_for_the_disk_share_its_flushes_and_hold_no_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count, sizes, disk = 3 * SLOTS, list[int](), threading.Event()
    write = AttachmentStore.write

    def write_slowly(store: AttachmentStore, changes: Mapping[Key, Attachment | None]) -> None:
        sizes.append(len(changes))
        assert disk.wait(30)
        write(store, changes)

    async with running(tmp_path) as node:
        monkeypatch.setattr(AttachmentStore, "write", write_slowly)
        with ExitStack() as held:
            async with anyio.create_task_group() as tasks:
                for number in range(count):
                    tasks.start_soon(node.attach, f"c{number}", held.enter_context(new_netns()))
                await anyio.wait_all_tasks_blocked()
                disk.set()
            assert sizes[:2] == [1, count - 1]
            assert len(node.store.load()) == count


@on_a_host
async def test_an_attach_behind_a_stalled_write_gets_the_cause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, encode = threading.Event(), records._encode
    async with running(tmp_path) as node:
        monkeypatch.setattr(state, "STALL_S", 0.2)
        monkeypatch.setattr(records, "_encode", lambda one: disk.wait(30) and encode(one))
        with new_netns() as first, new_netns() as second:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(node.attach, "first", first)
                await anyio.wait_all_tasks_blocked()
                with pytest.raises(WriteError, match="the disk has not responded"):
                    await node.attach("second", second)
                disk.set()
            assert [each.container for each in node.store.load()] == ["first"]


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
