"""Tests of opening a TCP stream for frames at a real mesh port.

Ref: docs/protocol/paths.md#opening-a-stream.
"""

from __future__ import annotations

import socket

import anyio
import pytest

from tests.mesh.loopback import HOST, running_nodes
from weftnet.mesh.node import dial_stream
from weftnet.mesh.stream_handshake import ACCEPTED

pytestmark = pytest.mark.anyio

TICKET = bytes(range(16))


async def test_only_an_accepted_ticket_opens_a_stream_and_no_later_byte_is_read() -> None:
    accepted: list[socket.socket] = []

    def accept(ticket: bytes, raw: socket.socket) -> None:
        if ticket == TICKET:
            raw.sendall(ACCEPTED + b"down")
            accepted.append(raw.dup())

    async with running_nodes(1) as (recorder,):
        node = recorder.node
        node.stream_arrived.connect(accept)
        addr = f"{HOST.format(1)}:{node.port}"
        with pytest.raises(ConnectionResetError):
            await dial_stream(addr, HOST.format(2), bytes(16))
        with await dial_stream(addr, HOST.format(2), TICKET) as dialled, accepted[0] as other:
            dialled.sendall(b"up")
            await anyio.wait_readable(other)
            assert (dialled.recv(9), other.recv(9)) == (b"down", b"up")
            assert other.getpeername()[0] == HOST.format(2)
        assert node.terminations == 0
