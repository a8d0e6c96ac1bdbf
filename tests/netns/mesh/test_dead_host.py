"""Tests of a host that dies without closing its connections."""

from __future__ import annotations

import anyio
import pytest

from tests.netns.support import http_get, netns
from tests.waiting import until
from weftnet.lab.lab import Lab
from weftnet.mesh.transport import DEAD_HOST_S

pytestmark = netns()


@pytest.mark.daily
async def test_status_names_it_and_the_remedy() -> None:
    """A message for it, just before the kernel gives up, must not start the wait again."""
    async with Lab(2) as lab:
        first, second = lab.hosts
        await lab.start_weft()
        await second.expose()
        await anyio.sleep(2)
        lab.partition(first, second)

        async def named() -> bool:
            return f"weft rmpeer {second.peer_name}" in await http_get(first, "/status")

        await until(
            named, "status names the dead owner of addresses", timeout_s=DEAD_HOST_S + 17, poll_s=1
        )
