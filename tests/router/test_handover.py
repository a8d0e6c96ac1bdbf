"""Tests of the handover from one router process to its successor, over a real socket."""

from __future__ import annotations

import dataclasses
import os
import signal
import socket
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from itertools import chain
from pathlib import Path
from typing import cast

import anyio
import msgspec
import pytest
from anyio.abc import UNIXSocketStream

from tests.router.fakes import apply, new_table
from tests.router.tables import P1, SNAPSHOT, US, connection
from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.base.standby import WITHDRAW
from weftnet.contract.ipc import OpenPath, Snapshot
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.renewal import Renewal
from weftnet.crypto.sealed import Progress, progress
from weftnet.linux.syscalls import memfd_create
from weftnet.native.datapath import Datapath
from weftnet.native.sockets import SocketPair
from weftnet.options.node import RouterOptions
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.connections.keys import HandedKeys
from weftnet.router.direct_paths.path import Status
from weftnet.router.direct_paths.paths import HandedPath
from weftnet.router.handover import (
    SKIPPED,
    SOCKET_NAME,
    Handover,
    HandoverData,
    HandoverRequest,
    Successor,
    handover_data,
    take_over,
    wait_for_successor,
)

pytestmark = pytest.mark.anyio
KEY = bytes(range(32))


def encrypted(key: bytes = KEY) -> Snapshot:
    label = Cipher.SECRETBOX.label
    one = connection(P1, conn=7, cipher=label, key=key)
    return msgspec.structs.replace(
        SNAPSHOT, is_encrypted=True, connections=(one, *SNAPSHOT.connections[1:])
    )


class NoLives:
    """The table's connections have not begun to live."""

    def get(self, _: bytes) -> None:
        return None


def settings_in(directory: Path, port: int = 6783) -> RouterOptions:
    return RouterOptions(control_socket=directory / "router.sock", port=port)


def data(snapshot: Snapshot) -> HandoverData:
    datapath = Datapath()
    table = new_table(datapath)
    apply(table, snapshot, 0.0)
    datapath.fill_fdb([(b"\2\0\0\0\0\1", table.index_of(P1))], 1)
    return handover_data(5, datapath, table, cast("SleeveConnections", NoLives()), 3)


@pytest.fixture(autouse=True)
def withdrawable() -> Iterator[None]:
    """Restore the signal that a successor comes to ignore."""
    before = signal.signal(WITHDRAW, signal.SIG_DFL)
    yield
    signal.signal(WITHDRAW, before)


def is_withdrawable() -> bool:
    return signal.getsignal(WITHDRAW) is signal.SIG_DFL


class Predecessor:
    """The handover's end in a running router. ``inodes`` are those of its sockets and its "TAP"."""

    def __init__(self, settings: RouterOptions) -> None:
        self.path = settings.control_socket.with_name(SOCKET_NAME)
        self.inodes: list[int] = []
        self.asked = anyio.Semaphore(0)
        self.is_ready = anyio.Event()
        self.resumed: Handover | None = None

    async def prepare(self, _: Successor) -> None:
        self.asked.release()
        await self.is_ready.wait()


@asynccontextmanager
async def predecessor(
    settings: RouterOptions,
    what: HandoverData,
    families: Sequence[Family] = tuple(Family),
    *,
    is_ready: bool = True,
) -> AsyncIterator[Predecessor]:
    """Serve successors until one of them has taken over, or has made the router resume."""
    old = Predecessor(settings)
    if is_ready:
        old.is_ready.set()
    with ExitStack() as stack:

        def opened(family: Family) -> int:
            return stack.enter_context(socket.socket(family.af, socket.SOCK_DGRAM)).fileno()

        pairs = {family: SocketPair(opened(family), opened(family)) for family in families}
        tap = memfd_create("tap")
        stack.callback(os.close, tap)
        old.inodes = [os.fstat(fd).st_ino for fd in (*chain(*pairs.values()), tap)]

        async def give() -> None:
            successor = await wait_for_successor(settings, old.prepare)
            async with successor.stream:
                if successor.compatible:
                    old.resumed = await successor.hand_over(what, pairs, [tap])

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(give)
            await until(partial(is_listening, old.path), "the predecessor listens")
            yield old


async def is_listening(path: Path) -> bool:
    try:
        await (await anyio.connect_unix(path)).aclose()
    except OSError:
        return False
    return True


def inodes(handover: Handover) -> list[int]:
    """Close a handover's descriptors; return which files they were."""
    descriptors = [*chain(*handover.sockets.values()), handover.tap]
    found = [os.fstat(fd).st_ino for fd in descriptors]
    for fd in descriptors:
        os.close(fd)
    return found


async def hand_over(
    old: RouterOptions,
    new: RouterOptions,
    what: HandoverData,
    families: Sequence[Family] = tuple(Family),
) -> Handover | None:
    """Run both ends, and return what the successor has received."""
    async with predecessor(old, what, families) as giver:
        got = await take_over(new)
        if got is not None:
            assert list(got.sockets) == list(families)
            assert inodes(got) == giver.inodes
            finished = msgspec.structs.replace(got)
            assert is_withdrawable()
            await finished.confirm()
            await finished.done()
            assert not finished.data.state.connections, "their keys would outlive renewals"
    assert giver.resumed is None
    assert not is_withdrawable()
    return got


async def request(path: Path, message: HandoverRequest) -> UNIXSocketStream:
    stream = await anyio.connect_unix(path)
    await stream.send(msgspec.msgpack.encode(message))
    return stream


async def test_a_request_ends_with_its_connection(tmp_path: Path) -> None:
    settings = settings_in(tmp_path)
    async with predecessor(settings, data(SNAPSHOT), is_ready=False) as old:
        for port in (settings.port, 7000):
            asked = msgspec.structs.replace(HandoverRequest.of(settings), port=port)
            async with await request(old.path, asked):
                await old.asked.acquire()
        async with await request(old.path, HandoverRequest.of(settings)) as stream:
            await old.asked.acquire()
            old.is_ready.set()
            assert await stream.receive(1)
    assert old.resumed is not None
    assert inodes(old.resumed) == old.inodes


async def test_the_predecessor_resumes_beyond_the_numbers_of_a_dead_successor(
    tmp_path: Path,
) -> None:
    used, ahead = Progress(1, 2, 3, 4), Progress(1 + SKIPPED, 2 + SKIPPED, 3, 4)
    renewal = Renewal.begin(KEY, 0.0, initiates=True, agreed=True)

    def state(at: Progress) -> HandoverData:
        keys = HandedKeys(renewal, at)
        path = HandedPath(OpenPath(P1, 1, True, ()), Status(), at, keys)
        return HandoverData(5, SNAPSHOT, {7: at}, (), 0, (path,), {P1: keys})

    settings = settings_in(tmp_path)
    async with predecessor(settings, state(used)) as old:
        got = await take_over(settings)
        inodes(got)
        await got.stream.aclose()
    assert old.resumed.data == state(ahead)
    assert inodes(old.resumed) == old.inodes


async def test_a_successor_of_0_6_0_succeeds_by_closing_the_connection(tmp_path: Path) -> None:
    settings, given = settings_in(tmp_path), data(SNAPSHOT)
    asked = msgspec.structs.replace(HandoverRequest.of(settings), confirms=False)
    async with predecessor(settings, given) as old, await request(old.path, asked) as stream:
        received = b""
        while not received.endswith(msgspec.msgpack.encode(given)):
            received += await stream.receive()
    assert old.resumed is None


async def test_a_request_to_a_predecessor_of_0_6_0_cannot_be_withdrawn(tmp_path: Path) -> None:
    """Such a router exits after any request, and closes a connection that brings no request."""
    settings, requests = settings_in(tmp_path), []

    async def serve(stream: UNIXSocketStream) -> None:
        async with stream:
            if await anext(stream, b""):
                requests.append(is_withdrawable())

    listener = await anyio.create_unix_listener(settings.control_socket.with_name(SOCKET_NAME))
    async with listener, anyio.create_task_group() as tasks:
        tasks.start_soon(listener.serve, serve)
        assert await take_over(settings) is None
        tasks.cancel_scope.cancel()
    assert requests == [False]


@pytest.mark.parametrize("family", Family)
async def test_sockets_of_one_family_arrive_as_such(tmp_path: Path, family: Family) -> None:
    settings = settings_in(tmp_path)
    assert await hand_over(settings, settings, data(SNAPSHOT), [family]) is not None


def test_the_request_tells_the_preceding_release_to_hand_over_ipv6(tmp_path: Path) -> None:
    request = msgspec.msgpack.encode(HandoverRequest.of(settings_in(tmp_path)))
    assert msgspec.msgpack.decode(request)["ipv6"] is True


async def test_state_and_descriptors_arrive(tmp_path: Path) -> None:
    settings = settings_in(tmp_path)
    given = data(encrypted())
    got = await hand_over(settings, settings, given)
    assert got is not None
    assert got.data == given
    assert got.upcalls is None
    assert got.data.macs == ((b"\2\0\0\0\0\1", P1),)
    assert got.data.state.name == US


async def test_a_router_with_a_packet_socket_gets_no_state(tmp_path: Path) -> None:
    settings = dataclasses.replace(settings_in(tmp_path), capture="packet")
    assert await hand_over(settings, settings, data(SNAPSHOT)) is None


async def test_a_router_for_another_port_gets_no_state(tmp_path: Path) -> None:
    other = settings_in(tmp_path, port=7000)
    assert await hand_over(settings_in(tmp_path), other, data(SNAPSHOT)) is None


async def test_no_handover_without_a_predecessor(tmp_path: Path) -> None:
    assert await take_over(settings_in(tmp_path)) is None


def test_a_key_goes_on_only_where_its_use_is_known() -> None:
    given = data(encrypted())
    datapath = Datapath()
    table = new_table(datapath)
    used = {7: msgspec.structs.replace(given.used[7], next_df=41)}
    table.swap(table.plan(given.state, 0.0)[0], used)
    assert not table.keys_refused
    found = progress(datapath, table.neighbours[P1].forwarder)
    assert found is not None
    assert found.next_df == 41

    table = new_table(Datapath())
    table.swap(table.plan(given.state, 0.0)[0], {})
    assert table.keys_refused == {P1}
