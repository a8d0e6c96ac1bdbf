"""Tests of the HTTP server's shutdown, and of how it closes connections that send no request."""

from __future__ import annotations

import socket

import anyio
import httpx
import pytest
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from tests.waiting import until
from weftnet.api import server as api_server
from weftnet.api.server import ApiServer


@pytest.mark.fake_clock
@pytest.mark.anyio
async def test_a_request_that_outlasts_the_shutdown_is_undone_without_a_response(caplog) -> None:
    undone = anyio.Event()

    async def endless(_scope: Scope, _receive: Receive, _send: Send) -> None:
        server.stop()
        try:
            await anyio.sleep_forever()
        finally:
            await anyio.sleep(1)
            undone.set()

    async def ask() -> None:
        async with httpx.AsyncClient(trust_env=False) as client:
            with pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
                await client.delete(url, timeout=30)

    server = ApiServer(endless)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/attach/web"
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(ask)
            await server.serve([listener])
            assert undone.is_set()
    assert not caplog.get_records("call")


@pytest.mark.anyio
async def test_a_connection_from_before_the_shutdown_is_served(monkeypatch) -> None:
    """An old Docker would repeat the call without its body."""
    monkeypatch.setattr(api_server, "_GRACE_S", 30)
    server = ApiServer(Response())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        async with anyio.create_task_group() as tasks, httpx.AsyncClient(trust_env=False) as other:
            tasks.start_soon(server.serve, [listener])
            async with await anyio.connect_tcp(*address) as early:
                await other.get(f"http://127.0.0.1:{address[1]}")  # so both are accepted
                server.stop()
                await until(lambda: listener.fileno() < 0, "the shutdown has begun")
                await early.send(b"POST / HTTP/1.0\r\n\r\n")
                assert (await early.receive()).startswith(b"HTTP/1.1 200 ")


@pytest.mark.anyio
@pytest.mark.parametrize("sent", [b"", b"GET / HT", b"GET / HTTP/1.1\r\nHost: node\r\n\r\n"])
async def test_a_connection_without_a_request_ends(
    monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    async def slow(scope: Scope, receive: Receive, send: Send) -> None:
        await anyio.sleep(2 * api_server.HEAD_TIMEOUT_S)
        await Response()(scope, receive, send)

    monkeypatch.setattr(api_server, "HEAD_TIMEOUT_S", 0.2)
    server = ApiServer(slow)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname(), 30) as client,
    ):
        client.sendall(sent)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(server.serve, [listener])
            if sent.endswith(b"\n"):
                assert b" 200 " in await anyio.to_thread.run_sync(client.recv, 4096)
                client.sendall(b"\r\n")  # stops uvicorn's own timer
            assert await anyio.to_thread.run_sync(client.recv, 4096) == b""
            server.stop()
