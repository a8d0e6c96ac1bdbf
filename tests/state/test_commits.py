"""Tests that concurrent changes share one disk flush, and that each gets its own result."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import pytest
from anyio.abc import TaskGroup

from tests.state.flushes import Flushes, until
from weftnet.base.threads import run_in_thread
from weftnet.state import disk
from weftnet.state.commits import Change, Write
from weftnet.state.store import StateStore, StateWriteError, put_setting

pytestmark = pytest.mark.anyio


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateStore]:
    with StateStore.open(f"{tmp_path}/weft-") as opened:
        opened.mark_used()
        yield opened


def put(key: str, value: str = "") -> Write:
    return lambda connection: put_setting(connection, key, value)


def stored(state: StateStore) -> set[str]:
    return {key for (key,) in state.rows("SELECT key FROM setting")} - {"first"}


def fill_disk(state: StateStore) -> None:
    """Leave room only in the pages that the file has."""
    state.rows("PRAGMA max_page_count = 1")


@asynccontextmanager
async def during_a_flush(state: StateStore, flushes: Flushes) -> AsyncIterator[TaskGroup]:
    """Let the tasks that the block starts queue behind one flush; then wait for them."""
    async with anyio.create_task_group() as tasks:
        with flushes.held():
            tasks.start_soon(state.commits.commit, put("first"))
            await until(lambda: flushes.count == 1)
            yield tasks
            await anyio.wait_all_tasks_blocked()


async def test_tasks_and_threads_share_one_flush_in_their_order(state: StateStore) -> None:
    flushes = Flushes(state)
    async with during_a_flush(state, flushes) as tasks:
        for number in range(1000):
            tasks.start_soon(state.commits.commit, put(f"task{number}"))
        for number in range(5):
            tasks.start_soon(run_in_thread, state.set_setting, f"thread{number}", "")
        await until(lambda: len(state.commits._waiting) == 1005)
        for value in "abc":
            tasks.start_soon(state.commits.commit, put("last", value))
            await anyio.wait_all_tasks_blocked()
    assert flushes.count == 2
    assert (len(stored(state)), state.setting("last")) == (1006, "c")


async def test_no_caller_returns_before_its_flush_has_ended(state: StateStore) -> None:
    flushes, returned = Flushes(state), list[str]()

    async def commit(key: str) -> None:
        await state.commits.commit(put(key))
        returned.append(key)

    async with anyio.create_task_group() as tasks:
        with flushes.held():
            for key in "abc":
                tasks.start_soon(commit, key)
            await until(lambda: flushes.count == 1)
            await anyio.wait_all_tasks_blocked()
            assert returned == []
    assert sorted(returned) == [*"abc"]


def _raises(connection: sqlite3.Connection) -> None:
    put("half")(connection)
    raise KeyError


def _is_invalid(connection: sqlite3.Connection) -> None:
    put("half")(connection)
    connection.execute("INSERT INTO setting VALUES ('null', NULL)")


@pytest.mark.parametrize(
    ("bad", "error"),
    [
        (_raises, KeyError),
        (_is_invalid, StateWriteError),
        (put("big", "x" * 99999), StateWriteError),
    ],
)
async def test_a_change_that_fails_does_so_alone(
    state: StateStore, bad: Write, error: type[Exception]
) -> None:
    async def fail() -> None:
        with pytest.raises(error):
            await state.commits.commit(bad)

    fill_disk(state)
    flushes, keys = Flushes(state), [f"k{number}" for number in range(63)]
    async with during_a_flush(state, flushes) as tasks:
        for key in keys:
            tasks.start_soon(state.commits.commit, put(key))
            if key == "k20":
                tasks.start_soon(fail)
    assert stored(state) == set(keys)
    assert flushes.count == 1 + 6  # one for each halving of 64


async def test_a_cancelled_caller_withdraws_its_change_or_learns_that_it_is_stored(
    state: StateStore,
) -> None:
    flushes, returned = Flushes(state), set[str]()
    scopes = {key: anyio.CancelScope() for key in ("leads", "taken", "waits", "stays")}

    async def finish(key: str, change: Change) -> None:
        with scopes[key]:
            await state.commits.finish(change)
            returned.add(key)

    async with anyio.create_task_group() as tasks:
        with flushes.held():
            for keys in (("leads", "taken"), ("waits", "stays")):
                for key in keys:
                    tasks.start_soon(finish, key, state.commits.prepare(put(key)))
                await until(lambda: flushes.count == 1)
            for key in ("leads", "taken", "waits"):
                scopes[key].cancel()
            await anyio.wait_all_tasks_blocked()
    assert stored(state) == returned == {"leads", "taken", "stays"}


async def test_a_prepared_change_needs_no_flush_of_its_own(state: StateStore) -> None:
    flushes, commits = Flushes(state), state.commits
    kept, dropped = commits.prepare(put("kept")), commits.prepare(put("dropped"))
    assert await commits.withdraw(dropped)
    await commits.commit(put("later"))
    await commits.finish(kept)
    assert not await commits.withdraw(kept)
    assert (flushes.count, stored(state)) == (1, {"kept", "later"})


async def test_nothing_overtakes_a_prepared_change_that_the_disk_refuses(state: StateStore) -> None:
    fill_disk(state)
    commits = state.commits
    prepared = commits.prepare(put("big", "x" * 99999))
    for _ in range(2):
        with pytest.raises(StateWriteError, match="disk is full"):
            await commits.commit(put("later"))
    with pytest.raises(StateWriteError, match="disk is full"):
        await commits.finish(prepared)
    await commits.commit(put("later"))
    assert stored(state) == {"later"}


async def test_an_invalid_prepared_change_holds_up_no_other(state: StateStore) -> None:
    prepared = state.commits.prepare(_is_invalid)
    await state.commits.commit(put("later"))
    with pytest.raises(StateWriteError, match="NOT NULL"):
        await state.commits.finish(prepared)
    assert stored(state) == {"later"}


async def test_a_change_that_a_stalled_disk_has_failed_is_never_stored(
    state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk, "STALL_S", 0.05)
    async with during_a_flush(state, Flushes(state)):
        with pytest.raises(StateWriteError, match="the disk has not responded"):
            await state.commits.commit(put("task"))
        with pytest.raises(StateWriteError, match="the disk has not responded"):
            await run_in_thread(state.set_setting, "thread", "")
    await state.commits.commit(put("later"))
    assert stored(state) == {"later"}
