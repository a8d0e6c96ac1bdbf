"""Tests of following a real Docker's events, from before its first start and across its death."""

from __future__ import annotations

import anyio
import pytest

from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, TIMEOUT_S, Docker
from weftnet.containers.runtimes.events import (
    Connected,
    Disconnected,
    Event,
    Notice,
    RuntimeEvents,
)
from weftnet.lab.lab import Lab

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]


async def test_subscribers_share_a_stream_that_outlasts_the_daemon() -> None:
    async with Lab(2, containers=0) as lab, anyio.create_task_group() as group:
        docker = Docker(lab.hosts[0])
        events = RuntimeEvents()
        group.start_soon(events.run)
        send, notices = anyio.create_memory_object_stream[Notice](1000)
        with send, notices, anyio.fail_after(3 * TIMEOUT_S):
            events.subscribe(docker.socket, send.send_nowait)
            await docker.start()
            assert await notices.receive() == Connected()

            await docker.kill()
            while await notices.receive() != Disconnected():
                pass
            await docker.start()
            assert await notices.receive() == Connected()

            late: list[Notice] = []
            events.subscribe(docker.socket, late.append)
            ident = await docker("run", "-d", "--init", "--name=web1", IMAGE, "sleep", "999")
            async for notice in notices:
                if isinstance(notice, Event) and notice.action == "start":
                    break
            assert (notice.actor, notice.attributes["name"]) == (ident, "web1")
            assert late[0] == Connected()
            assert ("network", "connect") in [(one.type, one.action) for one in late[1:]]
            group.cancel_scope.cancel()
