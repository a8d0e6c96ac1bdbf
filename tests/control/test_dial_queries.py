"""Tests of the query that makes a neighbour dial the querier, with real meshes on loopback."""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import anyio
import pytest

from tests.mesh.loopback import HOST, running_nodes
from tests.waiting import until
from weftnet.base.ip import pack
from weftnet.control.ping.queries import Dialled, PeerQueries
from weftnet.control.router_link.link import LinkServer
from weftnet.mesh.lookup import resolve

pytestmark = pytest.mark.anyio


@asynccontextmanager
async def chain() -> AsyncIterator[tuple[list[PeerQueries], list[list[float]]]]:
    """Yield three nodes in a row, and for each the times at which it was dialled by a probe."""
    async with running_nodes(3) as nodes, anyio.create_task_group() as tasks:
        # A query to dial does not involve the router.
        queries = [PeerQueries(each.node, cast("LinkServer", None)) for each in nodes]
        dialled: list[list[float]] = [[] for _ in nodes]
        for each, times in zip(queries, dialled, strict=True):
            each.mesh._core.dialer.discovery = False
            each.mesh.stream_arrived.connect(lambda *_, at=times: at.append(time.monotonic()))
            tasks.start_soon(each.run)
        for end in nodes[::2]:
            end.node.add([await resolve(HOST.format(2))])
        await until(lambda: [one.established() for one in nodes] == [1, 2, 1], "a row")
        await until(lambda: all(len(one.node.peers) == 3 for one in nodes), "all are known")
        yield queries, dialled
        tasks.cancel_scope.cancel()


async def test_only_a_neighbour_dials_and_leaves_no_trace(caplog: pytest.LogCaptureFixture) -> None:
    async with chain() as ((first, middle, last), dialled):
        with caplog.at_level(logging.INFO):
            caplog.clear()
            assert await first.ask_to_dial(middle.mesh.options.name) == Dialled(
                True, HOST.format(1)
            )
            assert await first.ask_to_dial(last.mesh.options.name) is None
            assert caplog.messages == []
        assert list(map(len, dialled)) == [1, 0, 0]


async def test_queries_choose_neither_the_address_nor_the_rate() -> None:
    async with chain() as ((first, middle, last), dialled):
        elsewhere = pack(HOST.format(3)) + last.mesh.port.to_bytes(2)
        begun = time.monotonic()
        for number in range(100):
            first._channel.send(middle.mesh.options.name, b"\3" + number.to_bytes(8) + elsewhere)
            await anyio.sleep(0.005)
        assert await first.ask_to_dial(middle.mesh.options.name) is not None
        assert 1 < len(dialled[0]) <= 1 + (time.monotonic() - begun) / 0.2
        assert dialled[1:] == [[], []]
