"""Harness that runs real mesh nodes on loopback sockets."""

from __future__ import annotations

import random
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress

import anyio

from weftnet.base.names import PeerName
from weftnet.mesh import events
from weftnet.mesh.newcomers import never_recursive
from weftnet.mesh.node import MeshNode
from weftnet.mesh.options import MeshOptions

#: Every node has an address of its own, so that all of them can use one port.
HOST = "127.0.7.{}"
NODES_MAX = 5
#: A name without an address. The C library refuses it without asking a DNS server.
NOWHERE = "no+where.invalid"


def free_port(host: str = HOST) -> int:
    """Return a port that is free on every node's address, and that no dialling socket gets."""
    for port in random.sample(range(20_000, 30_000), 100):
        with ExitStack() as stack, suppress(OSError):
            for number in range(1, NODES_MAX + 1):
                probe = stack.enter_context(socket.socket())
                probe.bind((host.format(number), port))
            return port
    raise AssertionError("no port is free")


class RecordingMeshNode:
    """A node, and an overlay that works at once."""

    def __init__(
        self, number: int, port: int, password: bytes | None, name: PeerName | None = None
    ) -> None:
        self.seen: list[events.Event] = []
        name = name or PeerName.from_int(0xCE0000000000 + number)
        options = MeshOptions(name, f"host{number}", 1000 + number, port=port, password=password)
        self.node = MeshNode(
            options,
            is_recursive=never_recursive,
            host=HOST.format(number),
            handler=self.handle,
            rng=random.Random(number),
        )

    def handle(self, event: events.Event) -> None:
        self.seen.append(event)
        if isinstance(event, events.ConnectionAdded):
            self.node.send_overlay_control(event.conn, "sleeve", 1, b"")
        elif isinstance(event, events.OverlayControl) and event.kind == 1:
            self.node.overlay_established(event.conn)

    def established(self) -> int:
        records = self.node.peers.ourself.connections.values()
        return sum(record.established for record in records)


@asynccontextmanager
async def running_nodes(
    count: int, password: bytes | None = None
) -> AsyncIterator[list[RecordingMeshNode]]:
    port = free_port()
    recorders = [RecordingMeshNode(number, port, password) for number in range(1, count + 1)]
    async with AsyncExitStack() as stack:
        tasks = await stack.enter_async_context(anyio.create_task_group())
        for recorder in recorders:
            await tasks.start(recorder.node.run)
        yield recorders
        tasks.cancel_scope.cancel()
