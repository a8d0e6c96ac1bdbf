"""Isolated networks with real nodes, which limit floods and have the fast path."""

from __future__ import annotations

import socket
import struct
from contextlib import closing

import pytest

from tests.netns.addresses import seeds
from tests.netns.support import Pinging, netns
from weftnet.base.ip import pack
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = netns()

GROUP = "ff05::77"


async def test_isolation_holds_through_a_restart_and_needs_the_packet_filter() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        options = ("--ipalloc-range6=fd00:32::/56", "--flood-limit=1", *seeds(lab.hosts))
        await first.start_weft(*options, peers=[])
        await second.start_weft(*options, "--port-security", peers=[first.address])
        await second.wait_established(1)
        db, app = lab.new_guest(first, "db"), lab.new_guest(second, "app")
        stranger = lab.new_guest(first, "stranger")
        await db.attach("--network=shop")
        await app.attach("--network=shop")
        await stranger.attach()
        for address in (db.ipv4, db.ipv6):
            assert (await app.ping(address, count=1, wait_s=10.0)).ok
        assert (await db.ping(second.address, count=1, wait_s=5.0)).ok

        # the router of a large network has to learn of listeners from their reports
        with db.call(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as listener:
            index = struct.pack("i", db.call(lambda: socket.if_nametoindex("ethwe")))
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, pack(GROUP) + index)
            await app.run("ping", "-c1", "-i0.2", "-w15", GROUP)

        mac = db.read("/sys/class/net/ethwe/address").strip()
        stranger.ip(f"neigh add {db.ipv4} lladdr {mac} dev ethwe")
        hook = "type filter hook prerouting priority 0"
        await db.run(
            "nft", f"table t {{ chain c {{ {hook}; ip saddr {stranger.ipv4} counter; }}; }}"
        )
        near = lab.new_guest(first, "near")
        await near.attach("--network=shop")
        with closing(stranger.spawn("ping", "-q", "-i0.01", "-w120", db.ipv4)):
            async with Pinging(near, db) as pings:
                await first.stop_weft()
                await first.start_weft(*options, peers=[])
            assert not pings.missing
            assert "packets 0 " in (await db.run("nft", "list ruleset")).stdout

            await first.stop_weft()
            await first.run("nft", "flush ruleset")
            await first.start_weft(*options, "--no-packet-filter", peers=[])
            assert "packets 0 " not in (await db.run("nft", "list ruleset")).stdout
        with pytest.raises(CommandError, match="does not manage the packet filter"):
            await stranger.attach("--network=shop")
