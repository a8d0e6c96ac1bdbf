"""The control link with a router that is too busy to read."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest

from weftnet.contract.ipc import SCHEMA_VERSION, OverlayMessage, RouterHello, Snapshot, encode
from weftnet.control.router_link.link import WRITE_QUEUE_LEN, LinkServer, RouterUnavailableError

pytestmark = pytest.mark.anyio
STATE = Snapshot(seq=1, name=b"oneof6", nick="us")


async def test_a_busy_router_stays_connected(tmp_path: Path) -> None:
    path = tmp_path / "router.sock"
    joined, gone = anyio.Event(), anyio.Event()

    def on_readiness(ready: bool) -> None:
        if not ready:
            gone.set()

    link = LinkServer(STATE, on_readiness, lambda _: joined.set())
    async with anyio.create_task_group() as tasks:
        await tasks.start(link.serve, await anyio.create_unix_listener(path))
        async with await anyio.connect_unix(path) as router:
            await router.send(encode(RouterHello(SCHEMA_VERSION, 77, 1)))
            await joined.wait()
            for _ in range(2 * WRITE_QUEUE_LEN):  # no task of the link runs meanwhile
                link.send_overlay(OverlayMessage(b"twoof6", 1, 2, bytes(1000)))
            with pytest.raises(RouterUnavailableError, match="did not respond in time"):
                await link.request_report(timeout_s=0.05)
            assert link.core.router_pid == 77
        await gone.wait()
        tasks.cancel_scope.cancel()
