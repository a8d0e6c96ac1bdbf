"""Tests of the handover from one router process to its successor, over a real socket."""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from itertools import chain
from pathlib import Path
from typing import cast

import anyio
import anyio.lowlevel
import msgspec
import pytest

from tests.router.fakes import apply, new_table
from tests.router.tables import P1, SNAPSHOT, US, connection
from weftnet.base.ip import Family
from weftnet.contract.ipc import Snapshot
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.sealed import progress
from weftnet.linux.syscalls import memfd_create
from weftnet.native.datapath import Datapath
from weftnet.native.sockets import SocketPair
from weftnet.options.node import RouterOptions
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.handover import (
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


async def listening(path: Path) -> None:
    """Wait until somebody does; who calls and says nothing changes nothing."""
    while True:
        try:
            await (await anyio.connect_unix(path)).aclose()
        except OSError:
            await anyio.sleep(0.01)
        else:
            return


async def converged() -> None:
    await anyio.lowlevel.checkpoint()


@asynccontextmanager
async def old_router(
    settings: RouterOptions, what: HandoverData, families: Sequence[Family]
) -> AsyncIterator[list[int]]:
    """Wait for a successor; yield the inodes of the sockets and of the stand-in for a TAP."""
    with ExitStack() as stack:

        def opened(family: Family) -> int:
            return stack.enter_context(socket.socket(family.af, socket.SOCK_DGRAM)).fileno()

        pairs = {family: SocketPair(opened(family), opened(family)) for family in families}
        tap = memfd_create("tap")
        stack.callback(os.close, tap)

        async def give() -> None:
            successor: Successor = await wait_for_successor(settings, converged)
            if successor.compatible:
                await successor.hand_over(what, pairs, [tap])
            await successor.close()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(give)
            await listening(Path(settings.control_socket).with_name(SOCKET_NAME))
            yield [os.fstat(fd).st_ino for fd in (*chain(*pairs.values()), tap)]


def inodes(descriptors: Sequence[int]) -> list[int]:
    """Close received descriptors; return which files they were."""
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
    """Run both ends; what the new router got."""
    async with old_router(old, what, families) as given:
        got = await take_over(new)
        if got is not None:
            assert list(got.sockets) == list(families)
            assert inodes([*chain(*got.sockets.values()), got.tap]) == given
            finished = msgspec.structs.replace(got)
            await finished.done()
            assert not finished.data.state.connections, "their keys would outlive renewals"
    return got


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
