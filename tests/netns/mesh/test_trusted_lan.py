"""Tests of which link frames take between hosts that have a public link and a trusted LAN or VPN.

Ref: docs/protocol/mesh.md#choice-of-the-trusted-path.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import pytest

from tests.netns.support import PASSWORD, Pinging, netns
from tests.tree import ROOT
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.base.ip import split_host_port
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.state.store import state_path

pytestmark = netns()

#: With one family the lab gives ``--host``, which would hide the second interface.
OPTIONS: Final = ("--host=0.0.0.0", "--trusted-subnets=198.51.100.0/24")


def private(host: Host) -> str:
    return f"198.51.100.{host.index}"


def add_lan(one: Host, other: Host) -> None:
    one.ip(f"link add eth1 type veth peer name eth1 netns {other.namespace.net_path}")
    for host in (one, other):
        host.ip(f"addr add {private(host)}/24 dev eth1", "link set eth1 up")


@asynccontextmanager
async def two_hosts() -> AsyncIterator[tuple[Host, Host]]:
    """Make two hosts whose default routes lead by the public link."""
    async with Lab(2) as lab:
        for host in lab.hosts:
            host.ip("route add default dev eth0")
        yield lab.hosts[0], lab.hosts[1]


async def until_connected(one: Host, other: Host, *, by_lan: bool, is_tunnel: bool = False) -> None:
    """Wait until each end has one connection, by that path, and no target that it still dials."""

    async def has_arrived(host: Host, peer: Host) -> bool:
        found = [
            (split_host_port(each["Address"])[0], each["State"], each["Overlay"], each["Encrypted"])
            for each in await host.connections()
        ]
        ip = private(peer) if by_lan else peer.address
        overlay = "fastdp" if by_lan and not is_tunnel else "sleeve"
        return found == [(ip, "established", overlay, not by_lan)]

    async def have_arrived() -> bool:
        return await has_arrived(one, other) and await has_arrived(other, one)

    await until(have_arrived, f"the hosts are connected by {'the LAN' if by_lan else 'eth0'}")


@pytest.mark.usefixtures("short_timers")
async def test_frames_move_to_a_new_lan_leave_it_when_it_fails_and_return() -> None:
    async with two_hosts() as (one, other):
        await one.start_weft(*OPTIONS, peers=[])
        await other.start_weft(*OPTIONS, "--join", await one.invite(), peers=[])
        await until_connected(one, other, by_lan=False)
        reason = f"not in --trusted-subnets: connected by {one.address}"
        assert f'not-trusted="{reason}"' in await other.weft_status("connections")
        async with Pinging(one.containers[0], other.containers[0]) as ping:
            add_lan(one, other)
            await until_connected(one, other, by_lan=True)
            await ping.back()
        print(f"longest gap of the move {ping.longest_gap_s:.2f} s")
        assert ping.longest_gap_s < 2.0
        assert (await other.connections())[0]["NotTrusted"] is None
        async with Pinging(one.containers[0], other.containers[0]) as ping:
            await one.run("tc", "qdisc", "add", "dev", "eth1", "root", "pfifo", "limit", "0")
            await until_connected(one, other, by_lan=False)
            await ping.back()
        print(f"longest gap of the fallback {ping.longest_gap_s:.2f} s")
        assert ping.longest_gap_s < 10.0, "that is before TCP times out"
        await other.ask_weft("ping", "--all")
        await one.run("tc", "qdisc", "del", "dev", "eth1", "root")
        await until_connected(one, other, by_lan=True)


@pytest.mark.daily
async def test_hosts_that_met_on_the_lan_restart_without_it() -> None:
    async with two_hosts() as (one, other):
        add_lan(one, other)
        await one.start_weft(*OPTIONS, peers=[], password=PASSWORD)
        await other.start_weft(*OPTIONS, peers=[private(one)], password=PASSWORD)
        await until_connected(one, other, by_lan=True)

        def has_stored() -> bool:
            files = other.run_path.glob(f"{state_path('weft-').name}*")
            content = b"".join(each.read_bytes() for each in files)
            return f"{one.address}:6783".encode() in content and b"configured_names" in content

        await until(has_stored, "both addresses are stored")
        for host in (one, other):
            await host.stop_weft()
        one.ip("link del eth1")
        await one.start_weft(*OPTIONS, peers=[], password=PASSWORD)
        await other.start_weft(*OPTIONS, peers=[private(one)], password=PASSWORD)
        await until_connected(one, other, by_lan=False)
        assert "peer-unreachable" not in await other.weft_status()
        await other.ask_weft("ping", "--all")


@pytest.mark.daily
async def test_both_addresses_of_weave_net_count_as_one_peer() -> None:
    async with two_hosts() as (one, other):
        add_lan(one, other)
        one.code = WEAVE_NET
        await one.start_weft(*OPTIONS, peers=[], password=PASSWORD)
        await other.start_weft(*OPTIONS, peers=[one.address, private(one)], password=PASSWORD)
        for host in (one, other):
            await host.wait_established(1)
        assert "peer-unreachable" not in await other.weft_status()
        await other.ask_weft("ping", "--all")


@pytest.mark.daily
async def test_frames_move_into_a_vpn_that_starts_after_the_nodes() -> None:
    """The bridge then has the MTU of the public link, so large packets need fragments."""
    async with two_hosts() as (one, other):
        await one.start_weft(*OPTIONS, peers=[], password=PASSWORD)
        await other.start_weft(*OPTIONS, peers=[one.address], password=PASSWORD)
        await until_connected(one, other, by_lan=False)
        for host, peer in ((one, other), (other, one)):
            host.ip("tuntap add vpn0 mode tun", "link set vpn0 mtu 1280 up")
            program = str(ROOT / "tests/kernel/vpn.py")
            host.spawn(sys.executable, program, "vpn0", host.address, peer.address)
            host.ip(f"addr add {private(host)}/32 dev vpn0", f"route add {private(peer)} dev vpn0")
        await until_connected(one, other, by_lan=True, is_tunnel=True)
        argv = ("ping", "-c1", "-W1", "-s1372", other.containers[0].ipv4)

        async def large_packets_pass() -> bool:
            return (await one.containers[0].run(*argv, check=False)).returncode == 0

        await until(large_packets_pass, "large packets pass")
