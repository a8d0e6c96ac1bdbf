"""Tests of ``--capture packet``, which uses a packet socket instead of a TAP."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.lab.vlan import add_vlan
from tests.netns.datapath import underlay
from tests.netns.support import Pinging, TcpFlow, UdpFlow, attachment, counters, netns, send
from tests.waiting import until
from weftnet.lab.host import weft_environment
from weftnet.lab.lab import Lab

pytestmark = netns()

STREAM_BYTES = 64_000_000


@pytest.fixture(scope="module")
async def shared_lab(anyio_backend: object) -> AsyncIterator[Lab]:
    """Start two nodes for the tests whose damage the node repairs."""
    async with Lab(2) as built:
        await built.start_weft("--capture", "packet")
        await built.converged()
        yield built


@pytest.mark.parametrize(
    "offloads",
    [True, pytest.param(False, marks=pytest.mark.daily)],
    ids=["offloads", "no-offloads"],
)
async def test_all_kinds_of_traffic(stream_tool: Path, *, offloads: bool) -> None:
    async with Lab(2) as lab:
        await lab.start_weft("--capture", "packet")
        await lab.converged()
        one, other = lab.containers
        for container in (one, other):
            await container.offloads(on=offloads)
            number = container.host.index
            add_vlan(container, 5, f"10.5.0.{number}/24", f"fd05::{number}/64")
        assert (await lab.hosts[0].report())["Capture"] == "packet"
        assert "vethwe-bridge" in lab.hosts[0].ports()
        with lab.hosts[0].capture() as capture:
            assert (await one.ping(other)).lost == 0
            assert (await one.ping(other, ipv6=True)).lost == 0
            assert (await one.ping(other, size=5000, dont_fragment=False)).lost == 0
            assert (await one.ping("10.5.0.2")).lost == 0
            assert (await one.ping("fd05::2", ipv6=True)).lost == 0
            await send(stream_tool, UdpFlow(one, other, other.ipv4, 500, 1400))
            seen = underlay.read(capture.packets())
            assert underlay.faults(seen) == []
            assert not underlay.oversized(capture.packets(), 1500)
        for address in (other.ipv4, other.ipv6, "10.5.0.2", "fd05::2"):
            sent = await send(stream_tool, TcpFlow(one, other, address, bytes_=STREAM_BYTES))
            print(f"{address}: {sent.gbps:.2f} Gbit/s")
        await send(stream_tool, UdpFlow(one, other, "10.5.0.2", 500, 1400))
        found = await counters(lab.hosts[1])
        assert found["drop_bad_offload"] == found["drop_frame_too_long"] == 0


@pytest.mark.smoke
async def test_jumbo_frames(stream_tool: Path) -> None:
    async with Lab(2) as lab:
        await lab.start_weft("--capture", "packet", mtu=65535)
        await lab.converged()
        one, other = lab.containers
        assert one.mtu("eth0") == 65535
        for address in (other.ipv4, other.ipv6):
            await send(stream_tool, TcpFlow(one, other, address, bytes_=STREAM_BYTES))


@pytest.mark.daily
@pytest.mark.parametrize("other_capture", ["tap", "packet"])
async def test_both_kinds_in_one_cluster(stream_tool: Path, other_capture: str) -> None:
    async with Lab(2) as lab:
        await lab.hosts[0].start_weft("--capture", "packet")
        await lab.hosts[1].start_weft("--capture", other_capture, peers=[lab.hosts[0].address])
        await lab.wait_connected()
        one, other = lab.containers
        await send(stream_tool, TcpFlow(one, other, other.ipv4, bytes_=STREAM_BYTES))
        await send(stream_tool, TcpFlow(other, one, one.ipv4, bytes_=STREAM_BYTES))


@pytest.mark.daily
@pytest.mark.alone
async def test_a_killed_router_is_back_soon(shared_lab: Lab) -> None:
    one, other = shared_lab.containers
    before = attachment(one)
    async with Pinging(one, other) as ping:
        shared_lab.hosts[0].kill_router()
        await ping.back()
    assert 0 < ping.longest_gap_s < 2.0
    assert attachment(one) == before


@pytest.mark.daily
@pytest.mark.parametrize(
    "damage",
    [
        pytest.param("link set vethwe-bridge nomaster", id="port-removed"),
        pytest.param("link set vethwe-pcap down", id="far-end-down"),
        pytest.param("link delete vethwe-bridge", id="pair-deleted"),
    ],
)
@pytest.mark.alone
async def test_a_damaged_port_is_repaired(shared_lab: Lab, damage: str) -> None:
    one, other = shared_lab.containers
    host = shared_lab.hosts[0]
    repairs = (await host.report())["BridgeRepairs"]
    async with Pinging(one, other) as ping:
        host.ip(damage)
        await ping.back()
    assert ping.longest_gap_s < 2.0
    assert (await host.report())["BridgeRepairs"] > repairs


@pytest.mark.daily
@pytest.mark.alone
async def test_an_interface_that_flaps(shared_lab: Lab) -> None:
    """The packet socket reports an error even if the interface is down only for a moment."""
    one, other = shared_lab.containers
    async with Pinging(one, other) as ping:
        shared_lab.hosts[0].ip("link set vethwe-pcap down", "link set vethwe-pcap up")
        await ping.back()
    assert ping.longest_gap_s < 2.0


@pytest.mark.daily
@pytest.mark.parametrize(("first", "then"), [("tap", "packet"), ("packet", "tap")])
async def test_the_other_kind_on_the_same_host(first: str, then: str) -> None:
    """The node names the interface that is in the way, and the command to delete it."""
    async with Lab(2) as lab:
        await lab.start_weft("--capture", first)
        await lab.converged()
        host = lab.hosts[0]
        await host.stop_weft()
        argv = (*host.launch_argv(), "--capture", then)
        done = await host.run(*argv, check=False, env=weft_environment())
        assert done.returncode == 1
        remedy = re.search(r"`ip (link delete [a-z-]+)`", done.stderr)
        assert remedy is not None, done.stderr
        host.ip(remedy[1])
        await host.start_weft("--capture", then)
        one, other = lab.containers

        async def reached() -> bool:
            return (await one.ping(other, count=1, wait_s=0.3)).ok

        await until(reached, "traffic is back")
