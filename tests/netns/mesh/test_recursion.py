"""Tests that a router never sends its datagrams into the overlay through its own bridge.

Ref: docs/protocol/paths.md.
"""

from __future__ import annotations

import socket

import pytest

from tests.netns.support import netns
from tests.waiting import until
from weftnet.base.ip import RECURSIVE_ROUTE
from weftnet.lab.host import BRIDGE
from weftnet.lab.lab import Lab

pytestmark = netns()


@pytest.mark.daily
async def test_a_neighbour_gets_nothing_while_its_route_leads_into_the_overlay():
    async with Lab(2) as lab:
        await lab.start_weft("--no-packet-filter")
        one, other = lab.hosts

        async def responds() -> bool:
            return (await one.containers[0].ping(other.containers[0], count=1, wait_s=0.5)).ok

        async def is_refused() -> bool:
            return RECURSIVE_ROUTE in await one.weft_status("connections")

        await until(responds, "frames arrive")
        one.ip(
            f"neigh add {other.address} lladdr 0a:00:00:00:00:01 dev {BRIDGE}",
            f"route add {other.address} dev {BRIDGE}",
        )
        await one.weft_command("connect", other.address, f"--http-addr={one.http_socket}")
        await until(is_refused, "the route is noticed", poll_s=0.3)
        with one.capture(BRIDGE) as capture:
            assert not await responds()
            frames = [each.data for each in capture.packets() if each.data[0] == 0x0A]
        assert [each for each in frames if each[23] == socket.IPPROTO_UDP] == []
        one.ip(f"route del {other.address} dev {BRIDGE}")
        await until(responds, "frames arrive again")
