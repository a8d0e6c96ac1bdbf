"""Tests of the router's end of the control link, over a real Unix socket."""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import anyio.abc
import pytest

from tests.native.io.batches import free_port
from tests.waiting import until
from weftnet.base.backoff import Backoff
from weftnet.base.errors import RemoteProtocolError
from weftnet.contract.counters import COUNTER_NAMES
from weftnet.contract.ipc import (
    SCHEMA_VERSION,
    MessageReader,
    NeedSnapshot,
    OverlayEstablished,
    OverlayMessage,
    PathMtuChanged,
    ReportRequest,
    RouterHello,
    RouterReport,
    Snapshot,
    SnapshotDelta,
    ToControl,
    ToRouter,
    decode_for_control,
    encode,
)
from weftnet.options.node import RouterOptions
from weftnet.router import control_link
from weftnet.router.control_link import BACKLOG_MAX, ControlLink
from weftnet.router.daemon import Router

pytestmark = pytest.mark.anyio

NAME = b"\xce\0\0\0\0\1"


class QuickThenEndless(Backoff):
    """A back-off whose first delay is short, and all others an hour."""

    def next_delay(self) -> float:
        return 0.01 if super().next_delay() == control_link.RETRY_FIRST_S else 3600.0


class FakeControlServer:
    """The other end: one connection at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._accepted, self._links = anyio.create_memory_object_stream[anyio.abc.SocketStream](9)
        self.dials = 0
        self._ends: list[FakeControlConnection] = []

    async def close(self) -> None:
        """Hang up what is still open.

        After the router's end is gone: anyio stumbles on plain asyncio when a read is cancelled
        at the moment when its socket becomes readable.
        """
        for end in self._ends:
            await end.stream.aclose()

    async def listen(self, task_status: anyio.abc.TaskStatus[None]) -> None:
        """Accept until cancelled."""
        listener = await anyio.create_unix_listener(self.path)
        async with listener, self._accepted, self._links:
            task_status.started()
            await listener.serve(self._accept)

    async def _accept(self, stream: anyio.abc.SocketStream) -> None:
        self.dials += 1
        await self._accepted.send(stream)

    async def link(self) -> FakeControlConnection:
        """The next connection."""
        with anyio.fail_after(3):
            self._ends.append(FakeControlConnection(await self._links.receive()))
        return self._ends[-1]


class FakeControlConnection:
    """Control's end of one connection."""

    def __init__(self, stream: anyio.abc.SocketStream) -> None:
        self.stream = stream
        self._reader = MessageReader()
        self._bodies: list[bytes] = []

    async def read(self) -> ToControl:
        """The router's next message."""
        with anyio.fail_after(3):
            while not self._bodies:
                self._bodies += self._reader.feed(await self.stream.receive())
        return decode_for_control(self._bodies.pop(0))

    async def hello(self) -> RouterHello:
        message = await self.read()
        assert isinstance(message, RouterHello)
        return message

    async def send(self, message: ToRouter) -> None:
        await self.stream.send(encode(message))

    async def closed(self) -> None:
        """Returns once the router has hung up."""
        with anyio.fail_after(3):
            try:
                while True:
                    self._bodies += self._reader.feed(await self.stream.receive())
            except anyio.EndOfStream, anyio.BrokenResourceError:
                await self.stream.aclose()


@asynccontextmanager
async def control_at(path: Path) -> AsyncIterator[FakeControlServer]:
    """A control that listens."""
    control = FakeControlServer(path)
    async with anyio.create_task_group() as tasks:
        await tasks.start(control.listen)
        yield control
        await control.close()
        tasks.cancel_scope.cancel()


@asynccontextmanager
async def dialling(
    path: Path, handle: Callable[[ToRouter], None] = lambda _: None
) -> AsyncIterator[ControlLink]:
    """A router's link that runs."""
    link = ControlLink(str(path), handle)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(link.run)
        yield link
        tasks.cancel_scope.cancel()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "router.sock"


async def test_the_router_says_hello_first(path: Path) -> None:
    async with control_at(path) as control, dialling(path):
        end = await control.link()
        hello = await end.hello()
        assert (hello.schema, hello.pid) == (SCHEMA_VERSION, os.getpid())
        # control of the preceding release reads these
        assert all((hello.paths, hello.floods, hello.verdicts, hello.streams, hello.echoes))
        await end.stream.aclose()
        again = await control.link()
        assert (await again.hello()).instance == hello.instance


async def test_messages_are_handled_in_order_however_they_are_split(path: Path) -> None:
    handled: list[ToRouter] = []
    async with control_at(path) as control, dialling(path, handled.append):
        end = await control.link()
        messages: list[ToRouter] = [
            Snapshot(1, NAME, "a"),
            SnapshotDelta(2),
            ReportRequest(9),
            SnapshotDelta(3),
        ]
        data = b"".join(map(encode, messages))
        for at in range(0, len(data), 7):
            await end.stream.send(data[at : at + 7])
        await until(lambda: len(handled) == 4)
        assert handled == messages


async def test_events_reach_control(path: Path) -> None:
    async with control_at(path) as control, dialling(path) as link:
        end = await control.link()
        await end.hello()
        events = [PathMtuChanged(NAME, 1400 + n, 1500) for n in range(100)]
        for event in events:
            link.emit(event)
        assert [await end.read() for _ in events] == events


async def test_events_are_dropped_while_control_is_disconnected(path: Path) -> None:
    async with dialling(path) as link:
        for n in range(1000):
            link.emit(PathMtuChanged(NAME, n, n))
        async with control_at(path) as control:
            end = await control.link()
            await end.hello()
            link.emit(PathMtuChanged(NAME, 7, 7))
            assert await end.read() == PathMtuChanged(NAME, 7, 7)


async def test_a_slow_control_receives_the_latest_state(path: Path) -> None:
    async with control_at(path) as control, dialling(path) as link:
        end = await control.link()
        await end.hello()
        link.emit(OverlayEstablished(NAME, 1))
        for n in range(30_000):
            link.emit(PathMtuChanged(NAME, n, n))
            link.emit(OverlayMessage(NAME, 1, 3, b"answer"))
        received: list[ToControl] = []
        while not received or received[-1] != PathMtuChanged(NAME, 29_999, 29_999):
            received.append(await end.read())
        assert OverlayEstablished(NAME, 1) in received
        assert len(received) < 3 * BACKLOG_MAX


async def test_control_may_come_later_and_come_again(path: Path) -> None:
    handled: list[ToRouter] = []
    async with dialling(path, handled.append):
        await anyio.sleep(0.1)
        for seq in range(3):
            async with control_at(path) as control:
                end = await control.link()
                await end.hello()
                await end.send(Snapshot(seq, NAME, "a"))
                await until(lambda want=seq: len(handled) == want + 1)  # type: ignore[misc]
                await end.stream.aclose()
            Path.unlink(path, missing_ok=True)
    assert handled == [Snapshot(seq, NAME, "a") for seq in range(3)]


GARBAGE = {
    "no msgpack": b"\0\0\0\1\xc1",
    "not a message": b"\0\0\0\1\x07",
    "empty": b"\0\0\0\0",
    "length beyond any": b"\xff\xff\xff\xff",
    "the router's own kind": encode(RouterHello(1, 2, 3)),
    "text": b"GET / HTTP/1.0\r\n\r\n",
}


@pytest.mark.parametrize("what", GARBAGE)
async def test_garbage_closes_the_link_and_it_is_dialled_again(
    path: Path, what: str, caplog: pytest.LogCaptureFixture
) -> None:
    handled: list[ToRouter] = []
    async with control_at(path) as control, dialling(path, handled.append):
        end = await control.link()
        await end.stream.send(GARBAGE[what])
        await end.closed()
        assert "control link closed" in caplog.text
        again = await control.link()
        await again.hello()
        await again.send(SnapshotDelta(5))
        await until(lambda: handled == [SnapshotDelta(5)])


async def test_a_message_that_contradicts_itself_closes_the_link(path: Path) -> None:
    def refuse(message: ToRouter) -> None:
        raise RemoteProtocolError("control link: nonsense")

    async with control_at(path) as control, dialling(path, refuse):
        end = await control.link()
        await end.send(SnapshotDelta(1))
        await end.closed()
        await (await control.link()).hello()


@pytest.mark.fake_clock
async def test_invalid_messages_make_the_link_back_off(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL)
    dials = 0

    async def talk_nonsense(stream: anyio.abc.SocketStream) -> None:
        nonlocal dials
        dials += 1
        async with stream:
            await stream.send(b"\xff" * 4)

    listener = await anyio.create_unix_listener(path)
    async with listener, anyio.create_task_group() as tasks:
        tasks.start_soon(listener.serve, talk_nonsense)
        async with dialling(path):
            await anyio.sleep(0.5)
            Path.unlink(path)
            await anyio.sleep(0.05)
        tasks.cancel_scope.cancel()
    assert 2 <= dials <= 6


async def test_after_a_good_message_the_next_dial_is_quick_again(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_link, "Backoff", QuickThenEndless)
    handled: list[ToRouter] = []
    async with control_at(path) as control, dialling(path, handled.append):
        for _ in range(4):
            end = await control.link()
            await end.send(SnapshotDelta(1))
            count = len(handled)
            await until(lambda before=count: len(handled) > before)  # type: ignore[misc]
            await end.stream.aclose()
        await (await control.link()).hello()


async def test_a_control_that_is_not_there_is_never_waited_for_long(
    path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(control_link, "Backoff", QuickThenEndless)
    async with dialling(path):
        await until(
            lambda: "cannot connect to control" in caplog.text
        )  # the pause is the longest now
        async with control_at(path) as control:
            await (await control.link()).hello()


# ---- the router behind the link, as far as it gets without a bridge ----


@asynccontextmanager
async def routing(path: Path) -> AsyncIterator[None]:
    """A router that waits for its first snapshot, having touched nothing."""
    settings = RouterOptions(control_socket=path, host="127.0.0.1", port=free_port(), bufsz=1)
    router = Router(settings)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(router.run)
        yield
        tasks.cancel_scope.cancel()


async def test_a_gap_asks_for_a_snapshot(path: Path) -> None:
    async with control_at(path) as control, routing(path):
        end = await control.link()
        await end.hello()
        await end.send(SnapshotDelta(5))
        assert await end.read() == NeedSnapshot(-1, 5)


async def test_a_delta_before_any_snapshot_closes_the_link(path: Path) -> None:
    async with control_at(path) as control, routing(path):
        end = await control.link()
        await end.send(SnapshotDelta(0))
        await end.closed()
        await (await control.link()).hello()


async def test_a_report_holds_every_counter(path: Path) -> None:
    async with control_at(path) as control, routing(path):
        end = await control.link()
        await end.hello()
        await end.send(ReportRequest(77))
        report = await end.read()
        assert isinstance(report, RouterReport)
        assert (report.id, report.seq, report.macs_total) == (77, -1, 0)
        assert tuple(report.counters) == COUNTER_NAMES
