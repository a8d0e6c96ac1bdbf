"""Tests of isolated networks, with real nodes that limit floods and use the fast path."""

from __future__ import annotations

import socket
import struct
from contextlib import ExitStack, closing
from itertools import count, permutations
from select import select

import pytest

from tests.host.firewall.kernels import lacking
from tests.netns.addresses import seeds
from tests.netns.stopping import killed, stopped
from tests.netns.support import Pinging, has_interface, netns
from tests.waiting import until
from weftnet.base.ip import Family, pack
from weftnet.lab.guest import Guest
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = netns()

GROUP = "ff05::77"
PORTS = count(2000)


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

        async def all_warn() -> bool:
            text = f"can get into isolated networks: {first.peer_name}({first.name});"
            return all([text in await each.weft_status() for each in lab.hosts])

        await until(all_warn)


async def test_a_kernel_without_the_bridge_family_serves_only_open_networks() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        await second.start_weft(*seeds(lab.hosts), peers=[])
        with lacking("bridge", "fib") as kernel:
            await first.start_weft(*seeds(lab.hosts), peers=[second.address])
            db, app = lab.new_guest(first, "db"), lab.new_guest(second, "app")
            await app.attach("--network=shop")
            with pytest.raises(CommandError, match="the kernel lacks CONFIG_NF_TABLES_BRIDGE"):
                await db.attach("--network=shop")
            assert not has_interface(db, "ethwe")
            near, far = lab.new_guest(first, "near"), lab.new_guest(second, "far")
            await near.attach()
            await far.attach()
            assert (await near.ping(far.ipv4, count=1, wait_s=10.0)).ok
            assert "CONFIG_NF_TABLES_BRIDGE, so containers'" in await first.weft_status()

            async def other_warns(wanted: bool) -> bool:
                text = f"can get into isolated networks: {first.peer_name}"
                return (text in await second.weft_status()) is wanted

            await until(lambda: other_warns(True))
            kernel.lack()
            await db.attach("--network=shop")
            assert (await app.ping(db.ipv4, count=1, wait_s=10.0)).ok
            await until(lambda: other_warns(False))


def datagram_flow(held: ExitStack, *guests: Guest) -> list[socket.socket]:
    """Connect two UDP sockets by fixed neighbour entries, which no filter can withhold."""
    ends = []
    port = next(PORTS)
    for own, other in permutations(guests):
        mac = other.read("/sys/class/net/ethwe/address").strip()
        own.ip(f"route replace {other.ipv6} dev ethwe")
        own.ip(f"neigh replace {other.ipv6} lladdr {mac} dev ethwe")
        end = own.call(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        ends.append(held.enter_context(end))
        end.bind((own.ipv6, port))
        end.connect((other.ipv6, port))
    return ends


def receiving(ends: list[socket.socket]) -> int:
    """Send datagrams in both directions; count the ends that receive any."""
    found = set()
    for end in ends * 20:
        end.send(bytes(500))
        while ready := select(ends, [], [], 0.002)[0]:
            found.update(each for each in ready if each.recv(500))
    return len(found)


async def test_isolation_with_only_ipv6_after_a_flush_and_for_cached_flows() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        options = ("--ipalloc-range6=fd00:32::/56", "--ip-families=ipv6", *seeds(lab.hosts))
        await first.start_weft(*options, peers=[])
        await second.start_weft(*options, peers=[first.address])
        await second.wait_established(1)
        db, near, stranger = (lab.new_guest(first, each) for each in ("db", "near", "stranger"))
        app = lab.new_guest(second, "app")
        for each in (db, near, app):
            await each.attach("--network=shop")
        await stranger.attach()
        assert (await app.ping(db.ipv6, count=1, wait_s=10.0)).ok
        with ExitStack() as held:
            within = [datagram_flow(held, db, each) for each in (near, app)]
            across = [datagram_flow(held, stranger, each) for each in (db, app)]
            assert not any(map(receiving, across))
            with stopped(first, "control"):  # so that the gap lasts
                assert [*map(receiving, within)] == [2, 2]
                await first.run("nft", "flush ruleset")
                assert [*map(receiving, within)] == [2, 2]
                assert not any(map(receiving, across))
            with killed(first, "control"):
                await until(lambda: not first.pids("control"))
                await first.run("nft", "flush ruleset")
                await until(lambda: receiving(across[0]) == 2)
            await until(lambda: not any(map(receiving, across)))

            async def are_cached() -> bool:
                if [*map(receiving, within)] != [2, 2]:
                    return False
                # at once, since a flow leaves the cache after an idle second
                return bool((await first.report())["FlowCache"]["Flows"] >= len(within))

            # the port leaves the network, and the container sets its address again by hand
            (address,) = db.addresses(Family.IPV6)
            await db.attach("--network=blog")
            await until(are_cached)
            await db.detach("--network=shop")
            db.ip(f"address add {address} dev ethwe nodad")
            await until(lambda: not any(map(receiving, within)))
