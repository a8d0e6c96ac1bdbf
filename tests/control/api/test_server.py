"""The end of the HTTP server."""

from __future__ import annotations

import socket

import anyio
import httpx
import pytest
from starlette.types import Receive, Scope, Send

from weftnet.control.api.server import ApiServer


@pytest.mark.anyio
async def test_a_request_that_the_shutdown_cancels_gets_503() -> None:
    async def endless(_scope: Scope, _receive: Receive, _send: Send) -> None:
        server.stop()
        await anyio.sleep_forever()

    server = ApiServer(endless)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/attach/web"
        async with anyio.create_task_group() as tasks, httpx.AsyncClient(trust_env=False) as client:
            tasks.start_soon(server.serve, [listener])
            answer = await client.delete(url, timeout=30)
    assert (answer.status_code, answer.text) == (
        503,
        "the node is shutting down; try again when it runs\n",
    )
