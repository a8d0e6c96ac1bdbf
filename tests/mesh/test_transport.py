"""Tests of a connection's socket: closing, back-pressure, and errors in its callbacks."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator

import anyio
import pytest

from tests.mesh.loopback import HOST
from tests.waiting import until
from weftnet.mesh.transport import MeshSocket

pytestmark = pytest.mark.anyio

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    with socket.create_server((HOST.format(1), 0)) as server:
        theirs = socket.create_connection(server.getsockname())
        ours, _ = server.accept()
    with ours, theirs:
        ours.setblocking(False)
        theirs.setblocking(False)
        yield ours, theirs


def _link(raw: socket.socket) -> MeshSocket:
    return MeshSocket(raw, memoryview(bytearray(100)))


async def _read_to_the_end(raw: socket.socket) -> bytes:
    data = b""
    while True:
        await anyio.wait_readable(raw)
        if not (more := raw.recv(1 << 20)):
            return data
        data += more


async def test_all_bytes_arrive_before_the_end(pair: Pair) -> None:
    link, sent = _link(pair[0]), bytes(range(250)) * 4
    chunks: list[bytes] = []
    pair[1].sendall(sent)
    pair[1].close()
    assert await link.serve(chunks.append, lambda: None) == ""
    assert b"".join(chunks) == sent
    assert (pair[0].fileno(), link.silent_s(), link.acknowledged()) == (-1, 0, 0)


async def test_a_reset_counts_as_the_end(pair: Pair) -> None:
    pair[1].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    pair[1].close()
    assert await _link(pair[0]).serve(lambda _: None, lambda: None) == ""


async def test_a_full_socket_takes_no_bytes_until_the_peer_reads(pair: Pair) -> None:
    link, sent = _link(pair[0]), bytes(8 << 20)
    pair[0].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
    calls = 0

    def on_writable() -> None:
        nonlocal calls
        calls += 1

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(link.serve, lambda _: None, on_writable)
        await until(lambda: calls == 1)
        link.write(sent)
        await until(lambda: not link.writable)

        async def close() -> None:
            await until(lambda: calls == 2)
            link.close(b"last")

        tasks.start_soon(close)
        assert await _read_to_the_end(pair[1]) == sent + b"last"


async def test_an_error_in_the_reader_is_raised(pair: Pair) -> None:
    def on_data(_: bytes) -> None:
        raise AssertionError("a bug")

    pair[1].sendall(b"x")
    with pytest.raises(AssertionError, match="a bug"):
        await _link(pair[0]).serve(on_data, lambda: None)
    assert pair[0].fileno() == -1
