"""Tests of the link between control and router while the router is busy."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest

from weftnet.contract.ipc import (
    SCHEMA_VERSION,
    MacReport,
    MessageReader,
    OverlayMessage,
    ReportRequest,
    RouterHello,
    RouterReport,
    Snapshot,
    decode_for_router,
    encode,
)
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


@pytest.mark.parametrize(("is_completed", "listed"), [(True, 30_000), (False, 10_000)])
async def test_the_report_arrives_despite_a_large_fdb(tmp_path: Path, is_completed, listed) -> None:
    path, joined, total = tmp_path / "router.sock", anyio.Event(), 30_000
    mac = MacReport(b"macmac", b"twoof6", "other", 0)

    async def route() -> None:
        reader = MessageReader()
        async with await anyio.connect_unix(path) as router:
            await router.send(encode(RouterHello(SCHEMA_VERSION, 77, 1)))
            async for data in router:
                for request in map(decode_for_router, reader.feed(data)):
                    if not isinstance(request, ReportRequest):
                        continue
                    if request.macs_max >= total and not is_completed:
                        return
                    macs = (mac,) * min(total, request.macs_max)
                    report = RouterReport(
                        request.id, 0, "auto", "tap", 0, 0, 0, {}, (), macs, total
                    )
                    await router.send(encode(report))

    link = LinkServer(STATE, lambda _: None, lambda _: joined.set())
    async with anyio.create_task_group() as tasks:
        await tasks.start(link.serve, await anyio.create_unix_listener(path))
        tasks.start_soon(route)
        await joined.wait()
        report = await link.request_report(100_000, timeout_s=30)
        assert (len(report.macs), report.macs_total) == (listed, total)
        tasks.cancel_scope.cancel()
