"""Tests of the pipeline's reader: the order of its reads, and when it pauses and resumes."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator

import anyio
import anyio.lowlevel
import pytest

from tests.waiting import until
from weftnet.native.datapath import Batch
from weftnet.router.pipeline.channel import Pool
from weftnet.router.pipeline.reader import POLLS_MAX, Reader
from weftnet.router.pipeline.sources import Poll

Ends = tuple[socket.socket, socket.socket]


class FakeSource:
    """Takes one message per turn and keeps or frees the batch."""

    def __init__(self, sock: socket.socket, *, size: int = 2, keep: bool = False) -> None:
        self.pool = Pool(size)
        self.socket = sock
        self.keep = keep
        self.kept: list[Batch] = []
        self.got: list[bytes] = []
        self.bursts: list[bool] = []

    def fileno(self) -> int:
        return self.socket.fileno()

    def poll(self, *, burst: bool) -> Poll:
        self.bursts.append(burst)
        batch = self.pool.take()
        if batch is None:
            return Poll.EMPTY
        try:
            self.got.append(self.socket.recv(100))
        except BlockingIOError:
            self.pool.give(batch)
            return Poll.EMPTY
        if self.keep:
            self.kept.append(batch)
        else:
            self.pool.give(batch)
        return Poll.MORE


@pytest.fixture
def ends() -> Iterator[Ends]:
    with_pump, far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with with_pump, far:
        with_pump.setblocking(False)
        yield with_pump, far


async def until_read(source: FakeSource, count: int) -> None:
    await until(lambda: len(source.got) >= count, f"{count} arrive")


async def quiet() -> None:
    """Long enough for anything that waits to have happened."""
    await anyio.sleep(0.02)


@pytest.mark.anyio
async def test_what_arrives_is_taken_in_order(ends: Ends) -> None:
    near, far = ends
    source = FakeSource(near)
    reader = Reader([source])
    reader.start()
    for number in range(200):
        far.send(b"%d" % number)
        if number % 13 == 0:
            await anyio.lowlevel.checkpoint()
    await until_read(source, 200)
    assert source.got == [b"%d" % number for number in range(200)]
    reader.stop()


@pytest.mark.anyio
async def test_a_lone_message_costs_one_poll(ends: Ends) -> None:
    near, far = ends
    source = FakeSource(near)
    reader = Reader([source])
    reader.start()
    await quiet()
    assert source.bursts == [], "turns without traffic"
    far.send(b"x")
    await until_read(source, 1)
    await quiet()
    assert source.bursts == [False]
    reader.stop()


@pytest.mark.anyio
async def test_a_busy_source_is_read_in_bursts(ends: Ends) -> None:
    near, far = ends
    source = FakeSource(near)
    reader = Reader([source])
    reader.start()
    for _ in range(50):
        far.send(b"x")
    await until_read(source, 50)
    assert source.bursts[0] is False
    assert True in source.bursts[1:]
    reader.stop()


@pytest.mark.anyio
async def test_a_busy_source_does_not_starve_the_event_loop(ends: Ends) -> None:
    near, far = ends
    source = FakeSource(near)
    endless = source.poll

    def never_dry(*, burst: bool) -> Poll:
        endless(burst=burst)
        return Poll.MORE

    source.poll = never_dry  # type: ignore[method-assign]
    reader = Reader([source])
    reader.start()
    far.send(b"x")
    far.send(b"x")
    await until_read(source, 2)
    before = len(source.bursts)
    assert before <= 2 * POLLS_MAX
    reader.stop()
    await quiet()
    assert len(source.bursts) - before <= POLLS_MAX


@pytest.mark.anyio
async def test_an_empty_pool_stops_the_watch_and_a_refill_resumes_it(ends: Ends) -> None:
    near, far = ends
    source = FakeSource(near, size=2, keep=True)
    reader = Reader([source])
    reader.start()
    for number in range(5):
        far.send(b"%d" % number)
    await until_read(source, 2)
    await quiet()
    polls = len(source.bursts)
    await quiet()
    assert len(source.bursts) == polls, "polled without a batch to fill"
    assert source.got == [b"0", b"1"]
    source.pool.give(source.kept.pop())
    await until_read(source, 3)
    source.keep = False
    for batch in source.kept:
        source.pool.give(batch)
    await until_read(source, 5)
    assert source.got == [b"%d" % number for number in range(5)]
    reader.stop()


@pytest.mark.anyio
async def test_one_starving_source_leaves_the_other_alone(ends: Ends) -> None:
    near, far = ends
    other_near, other_far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with other_near, other_far:
        other_near.setblocking(False)
        starving = FakeSource(near, size=1, keep=True)
        fed = FakeSource(other_near)
        reader = Reader([starving, fed])
        reader.start()
        for _ in range(3):
            far.send(b"x")
        await until_read(starving, 1)
        for _ in range(100):
            other_far.send(b"y")
        await until_read(fed, 100)
        assert starving.got == [b"x"]
        reader.stop()


@pytest.mark.anyio
async def test_after_stop_nothing_is_taken(ends: Ends) -> None:
    near, far = ends
    source = FakeSource(near, size=1)
    reader = Reader([source])
    reader.start()
    reader.stop()
    far.send(b"x")
    batch = source.pool.take()
    assert batch is not None
    source.pool.give(batch)  # a refill after the end
    await quiet()
    assert source.got == []


@pytest.mark.anyio
async def test_a_new_descriptor_is_watched_instead(ends: Ends) -> None:
    near, far = ends
    new_near, new_far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with new_near, new_far:
        new_near.setblocking(False)
        source = FakeSource(near)
        reader = Reader([source])
        reader.start()
        source.socket = new_near
        reader.rewatch()
        far.send(b"old")
        new_far.send(b"new")
        await until_read(source, 1)
        await quiet()
        assert source.got == [b"new"]
        reader.stop()


@pytest.mark.anyio
async def test_an_error_on_the_descriptor_is_fetched_and_reading_goes_on() -> None:
    """A descriptor with an error is not dropped, which is what libuv does."""
    errors: list[OSError] = []

    class Fetching(FakeSource):
        def poll(self, *, burst: bool) -> Poll:
            try:
                return super().poll(burst=burst)
            except ConnectionRefusedError as err:
                errors.append(err)
                self.pool = Pool(2)
                asyncio.get_running_loop().call_soon(reader.rewatch)
                return Poll.FAILED

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as near:
        near.setblocking(False)
        near.bind(("127.0.0.1", 0))
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as far:
            far.bind(("127.0.0.1", 0))
            place = far.getsockname()
            near.connect(place)
        source = Fetching(near)
        reader = Reader([source])
        reader.start()
        for count in (1, 2):
            near.send(b"to nobody")
            with anyio.fail_after(5):
                while len(errors) < count:  # noqa: ASYNC110
                    await anyio.sleep(0.001)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as far:
            far.bind(place)
            far.sendto(b"x", near.getsockname())
            await until_read(source, 1)
        reader.stop()
