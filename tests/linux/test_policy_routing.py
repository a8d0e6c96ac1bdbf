"""Tests of reconciling routes and routing rules in a real network namespace."""

from __future__ import annotations

import socket
from ipaddress import ip_address, ip_interface

import pytest

from weftnet.docker.layouts import Layout, UpLink, Veth, entries
from weftnet.lab.lab import Lab
from weftnet.linux.policy_routing import change, list_entries
from weftnet.linux.rtnetlink import RouteSocket

pytestmark = [pytest.mark.netns, pytest.mark.anyio]

_SET_UP = """
ip link add wide type veth peer name narrow
sysctl net.ipv6.conf.narrow.disable_ipv6=0
ip address add 10.32.0.1/12 dev wide noprefixroute
ip address add 10.40.1.3/24 dev narrow
ip address add fd00::3/64 dev narrow nodad
ip link set wide up; ip link set narrow up
ip rule add from 10.40.1.77 lookup 9
"""
_LIST = "for v in -4 -6; do ip $v rule; ip $v route show table all proto 119; done"


async def test_a_layout_comes_and_goes() -> None:
    hops = (ip_address("10.40.1.1"), ip_address("fd00::1"))
    addresses = (ip_interface("10.40.1.3/24"), ip_interface("fd00::3/64"))
    foreign = frozenset({ip_address("10.40.1.9")})
    narrow = Veth(
        "narrow", addresses, foreign_addresses=foreign, fallback=hops[1], hops=hops, leads=True
    )
    wide = Veth("wide", (ip_interface("10.32.0.1/12"),), placed=True)
    layout = Layout((narrow, wide), ((6, 80, 81), (17, 65000, 65535)))
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts

        async def sh(script: str) -> str:
            return (await host.run("sh", "-ec", script)).stdout

        async def apply(*up: str) -> str:
            links = host.call(socket.if_nameindex)
            found = {name: UpLink(at, frozenset({4, 6})) for at, name in links if name in up}
            with host.call(RouteSocket) as netlink:
                change(netlink, list_entries(netlink)[0], entries(layout, found))
            return (await sh(_LIST)).replace(" linkdown", "")

        await sh(_SET_UP)
        before = await sh(_LIST)
        assert await apply("wide") == await apply("wide")
        assert "wide" not in await sh("ip route")
        assert "dev wide" in await sh("ip route get 10.33.0.1")
        assert "dev narrow" in await sh("ip route get 10.40.1.1")

        assert await apply("wide", "narrow") == await apply("wide", "narrow")
        assert "10.32.0.0/12 dev wide" in await sh("ip route")
        assert "dev wide" in await sh("ip route get 10.40.1.9")
        assert "via 10.40.1.1" in await sh("ip route get 192.0.2.1")
        assert await apply() == before
