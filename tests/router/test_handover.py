"""Handover from one router to the next, over a real socket."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import cast

import anyio
import anyio.lowlevel
import msgspec
import pytest

from tests.router.fakes import apply
from tests.router.test_peer_table import P1, SNAPSHOT, US, connection
from weftnet.base.ipc import Snapshot
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.sealed import progress
from weftnet.native.datapath import Datapath
from weftnet.router.handover import (
    SOCKET_NAME,
    Handover,
    HandoverData,
    Successor,
    handover_data,
    take_over,
    wait_for_successor,
)
from weftnet.router.paths.connections import SleeveConnections
from weftnet.router.peer_table import PeerTable
from weftnet.router.settings import RouterSettings, parse

pytestmark = pytest.mark.anyio
KEY = bytes(range(32))


def sealed(key: bytes = KEY) -> Snapshot:
    label = Cipher.SECRETBOX.label
    one = connection(P1, conn=7, cipher=label, key=key)
    return msgspec.structs.replace(
        SNAPSHOT, sealed=True, connections=(one, *SNAPSHOT.connections[1:])
    )


class NoLives:
    """The table's connections are static, or have not begun to live."""

    def get(self, _: bytes) -> None:
        return None


def settings_in(directory: Path, *more: str) -> RouterSettings:
    return parse(["--control-socket", str(directory / "router.sock"), *more])


def data(snapshot: Snapshot) -> HandoverData:
    datapath = Datapath()
    table = PeerTable(datapath)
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


async def hand_over(
    old: RouterSettings, new: RouterSettings, what: HandoverData
) -> Handover | None:
    """Run both ends; what the new router got."""
    found = []
    ends = [socket.socketpair() for _ in range(3)]

    async def converged() -> None:
        await anyio.lowlevel.checkpoint()

    async def give() -> None:
        successor: Successor = await wait_for_successor(old, converged)
        if successor.compatible:
            await successor.hand_over(what, [one.fileno() for one, _ in ends])
        await successor.close()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(give)
        await listening(Path(old.control_socket).with_name(SOCKET_NAME))
        found.append(await take_over(new))
        if found[0] is not None:
            for (_, ours), fd in zip(ends, [*found[0].sockets, found[0].tap], strict=True):
                os.write(fd, b"here")
                assert ours.recv(10) == b"here"
                os.close(fd)
            await found[0].done()
    for one, other in ends:
        one.close()
        other.close()
    return found[0]


async def test_state_and_descriptors_arrive(tmp_path: Path) -> None:
    settings = settings_in(tmp_path)
    given = data(sealed())
    got = await hand_over(settings, settings, given)
    assert got is not None
    assert got.data == given
    assert got.upcalls is None
    assert got.data.macs == ((b"\2\0\0\0\0\1", P1),)
    assert got.data.state.name == US


async def test_a_router_for_another_port_gets_no_state(tmp_path: Path) -> None:
    other = settings_in(tmp_path, "--port", "7000")
    assert await hand_over(settings_in(tmp_path), other, data(SNAPSHOT)) is None


async def test_no_handover_without_an_old_router(tmp_path: Path) -> None:
    assert await take_over(settings_in(tmp_path)) is None


def test_a_key_goes_on_only_where_its_use_is_known() -> None:
    given = data(sealed())
    datapath = Datapath()
    table = PeerTable(datapath)
    used = {7: msgspec.structs.replace(given.used[7], next_df=41)}
    table.swap(table.plan(given.state, 0.0)[0], used)
    assert not table.keys_refused
    found = progress(datapath, table.neighbours[P1].forwarder)
    assert found is not None
    assert found.next_df == 41

    table = PeerTable(Datapath())
    table.swap(table.plan(given.state, 0.0)[0], {})
    assert table.keys_refused == {P1}
