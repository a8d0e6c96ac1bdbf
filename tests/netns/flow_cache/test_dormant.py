"""Tests that idle connections are evicted from the flow cache, so that busy connections fit in."""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack

import pytest

from tests.netns.flow_cache.network import flush_conntrack
from tests.netns.flow_cache.streams import connected
from tests.netns.support import netns
from weftnet.base.ip import Family, pack
from weftnet.lab.lab import Lab
from weftnet.linux.packet_filter.established import EstablishedFlows
from weftnet.native.fast import FastMaps
from weftnet.native.flows import FlowMaps
from weftnet.router.flow_cache import flows

pytestmark = netns()

_TRACKING = "table ip own { chain out { type filter hook output priority 0; ct state new; }; }"


def _key(end: socket.socket) -> bytes:
    ports = end.getsockname()[1], end.getpeername()[1]
    rest = struct.pack("!4H", *ports, Family.IPV4.ethertype, socket.IPPROTO_TCP)
    return (bytes(10) + b"\xff\xff" + pack("127.0.0.1")) * 2 + rest


async def test_dormant_connections_are_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flows, "FLOWS_MAX", 2)
    monkeypatch.setattr(flows, "IDLE_S", 0)
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        await host.run("nft", _TRACKING)
        with ExitStack() as stack:
            maps = FlowMaps(FastMaps(), 6784)
            table = flows.Flows(maps, stack.enter_context(host.call(EstablishedFlows)))
            first, second, third = keys = [
                _key(stack.enter_context(connected(host, host, "127.0.0.1", port))[0])
                for port in range(5001, 5004)
            ]
            for key in keys:
                table.admit(key, port=1)
            assert table.snapshot() == [first, second]

            table.check(table.list_due())
            assert (len(table), table.snapshot()) == (0, [first, second])
            table.admit(third, port=1)
            assert (len(table), table.snapshot()) == (1, [third, second])
            assert maps.read(first) is None

            table.admit(second, port=1)
            assert (len(table), table.has_dormant) == (2, False)
            flush_conntrack(host)
            table.check(table.list_due())
            assert (table.snapshot(), maps.read(second)) == ([], None)
