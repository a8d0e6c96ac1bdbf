"""Tests that frames follow changes of the host's routes.

tests/kernel has the same tests for ESP.

Ref: docs/protocol/mesh.md#changes-of-the-hosts-routes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import anyio
import pytest

from tests.netns.mesh.routes import drop, until_route
from tests.netns.mesh.uplinks import Uplinks
from tests.netns.stopping import stopped
from tests.netns.support import PASSWORD, Pinging, netns
from tests.waiting import until
from tests.weave_net import WEAVE_NET
from weftnet.base.ip import Family, split_host_port
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.mesh.connection.admission import PROBE_TIMEOUT_S
from weftnet.router.held_routes import HOLD_S

pytestmark = netns()

GAP_S: Final = 3.0
V4, V6 = Family
#: The overlay that status names, the password, and the options.
PATHS: Final = {
    "sleeve": ("sleeve", None, ("--no-fastdp",)),
    "encrypted": ("sleeve", PASSWORD, ()),
    "vxlan": ("fastdp", None, ()),
    "stream": ("tcp", PASSWORD, ()),
}


@asynccontextmanager
async def pair(
    path: str, family: Family, role: str, *options: str, code: Path | None = None
) -> AsyncIterator[tuple[Host, Host, Uplinks]]:
    """Start a host with several uplinks, which has ``role``, and its peer."""
    _, password, more = PATHS[path]
    async with Lab(2, underlay="both") as lab:
        peer, mover = lab.hosts
        peer.code = code
        uplinks = Uplinks(lab, mover, family)
        await uplinks.filter_sources()
        if path == "stream":
            await drop(peer, "udp dport 6783-6784")
        acceptor, dialer = (peer, mover) if role == "dialer" else (mover, peer)
        for host, peers in ((acceptor, []), (dialer, [acceptor.address])):
            own = options if host is mover else ()
            await host.start_weft(*more, *own, peers=peers, password=password)
        await lab.wait_connected()
        yield mover, peer, uplinks


async def until_at(peer: Host, address: str, overlay: str) -> None:
    """Wait until the peer's one connection has this address and overlay."""

    async def has_arrived() -> bool:
        found = (each for each in await peer.connections() if each["State"] == "established")
        ends = [(split_host_port(each["Address"])[0], each["Overlay"]) for each in found]
        return ends == [(address, overlay)]

    await until(has_arrived, f"the connection is to {address}, by {overlay}")


@asynccontextmanager
async def short_gap(mover: Host, peer: Host, gap_s: float = GAP_S) -> AsyncIterator[None]:
    """Ping during a change, and until the old connection's key has gone."""
    async with Pinging(mover.containers[0], peer.containers[0]) as ping:
        yield
        await anyio.sleep(HOLD_S + 1)
        await ping.back()
    print(f"longest gap {ping.longest_gap_s:.2f} s")
    assert ping.longest_gap_s < gap_s


def case(path: str, family: Family, role: str, change: str, *, daily: bool = True) -> object:
    marks = [pytest.mark.daily] if daily else []
    return pytest.param(
        path, family, role, change, marks=marks, id=f"{path}-{family}-{role}-{change}"
    )


@pytest.mark.parametrize(
    ("path", "family", "role", "change"),
    [
        case("sleeve", V4, "acceptor", "uplink"),
        case("sleeve", V6, "dialer", "vpn"),
        case("sleeve", V6, "acceptor", "address"),
        case("encrypted", V4, "dialer", "address"),
        case("encrypted", V4, "acceptor", "failover"),
        case("encrypted", V6, "dialer", "uplink"),
        case("vxlan", V4, "acceptor", "uplink", daily=False),
        case("vxlan", V4, "dialer", "vpn"),
        case("vxlan", V6, "dialer", "failover"),
        case("stream", V4, "dialer", "uplink"),
        case("stream", V4, "acceptor", "vpn"),
        case("stream", V6, "acceptor", "address"),
    ],
)
@pytest.mark.usefixtures("short_timers")
async def test_frames_follow_a_change_and_the_change_back(path, family, role, change) -> None:
    overlay = PATHS[path][0]
    async with pair(path, family, role) as (mover, peer, uplinks):
        uplink = "vpn0" if change == "vpn" else "eth1"
        if change == "vpn":
            await uplinks.start_vpn()
        elif change == "failover":  # eth0 keeps its route by a rule, and fails further upstream
            uplinks.add_route("eth0", table="100")
            await mover.run(
                "ip", f"-{family.version}", "rule", "add", "from", mover.address, "table", "100"
            )
        await until_at(peer, mover.address, overlay)

        async with short_gap(mover, peer):
            if change == "address":
                uplinks.remove_address()
            else:
                uplinks.add_route(uplink)
            if change == "failover":
                await uplinks.fail_upstream(on=True)
            # a TUN device is faster without VXLAN
            after = "sleeve" if (change, path) == ("vpn", "vxlan") else overlay
            await until_at(peer, uplinks.address(uplink), after)
        source, target = mover.containers[0], peer.containers[0]
        assert (await source.ping(target, size=3000, dont_fragment=False, wait_s=5.0)).received

        async with short_gap(mover, peer):
            if change == "failover":
                await uplinks.fail_upstream(on=False)
            if change == "address":
                uplinks.restore_address()
            else:
                uplinks.remove_route(uplink)
            await until_at(peer, mover.address, overlay)


@pytest.mark.daily
@pytest.mark.parametrize(("family", "password"), [(V4, None), (V6, PASSWORD)])
async def test_a_direct_path_follows(family: Family, password: str | None) -> None:
    async with Lab(3, underlay="both") as lab:
        relay, peer, mover = lab.hosts
        uplinks = Uplinks(lab, mover, family)
        await uplinks.filter_sources()
        await drop(peer, "ip saddr 10.98.0.0/16 meta l4proto tcp")
        await drop(peer, "ip6 saddr fd98::/16 meta l4proto tcp")
        for host in lab.hosts:
            await host.start_weft(peers=[relay.address] * (host is not relay), password=password)
        await lab.wait_connected()
        await until_route(peer, mover, "direct")
        for change, uplink in ((uplinks.add_route, "eth1"), (uplinks.remove_route, "eth0")):
            async with short_gap(mover, peer):
                change("eth1")
            path = (await peer.path_to(mover))["Path"]  # a new path would take longer
            assert split_host_port(path["Address"])[0] == uplinks.address(uplink)


@pytest.mark.daily
async def test_the_router_follows_without_control() -> None:
    async with pair("vxlan", V4, "dialer") as (mover, peer, uplinks):
        await until_at(peer, mover.address, "fastdp")
        with stopped(mover, "control"):
            async with short_gap(mover, peer):
                uplinks.add_route("eth1")


@pytest.mark.usefixtures("short_timers")
async def test_frames_follow_a_new_default_route_to_weave_net() -> None:
    """The stand-in probes the old connection before it adds the new one."""
    async with (
        pair("encrypted", V4, "dialer", code=WEAVE_NET) as (mover, peer, uplinks),
        short_gap(mover, peer, GAP_S + PROBE_TIMEOUT_S),
    ):
        uplinks.add_route("eth1")
        await until_at(peer, uplinks.address("eth1"), "sleeve")


@pytest.mark.daily
@pytest.mark.usefixtures("short_timers")
async def test_frames_leave_a_stream_at_once_if_the_new_uplink_passes_udp() -> None:
    async with pair("stream", V4, "dialer") as (mover, peer, uplinks):
        await peer.run("nft", f"insert rule inet test in ip saddr {uplinks.address('eth1')} accept")
        async with short_gap(mover, peer):
            uplinks.add_route("eth1")
            await until_at(peer, uplinks.address("eth1"), "sleeve")
        assert mover.weft is not None
        assert mover.weft.stderr().count("frames go over TCP") == 1


@pytest.mark.daily
async def test_the_address_of_host_stays_the_source() -> None:
    async with pair("vxlan", V4, "dialer", "--host", "10.98.1.2") as (mover, peer, uplinks):
        await until_at(peer, mover.address, "fastdp")
        with mover.capture("eth1") as capture:
            uplinks.add_route("eth1")
            await mover.containers[0].ping(peer.containers[0], count=10, wait_s=2.0)
            ipv4 = (each.data for each in capture.packets() if each.data[12:14] == b"\x08\x00")
            assert {each[26:30] for each in ipv4} == {bytes([10, 98, 1, 2])}
