"""Tests of what the mesh learns about the path to a neighbour: MTU, address, and failure.

Ref: docs/protocol/sleeve.md#special-frames, docs/protocol/sleeve.md#life-of-a-connection,
docs/protocol/sleeve.md#sending-frames; docs/internals/testing.md#weave-nets-smoke-tests, rows 105,
190.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.netns.stopping import stopped
from tests.netns.support import PASSWORD, TIMER_SCALE, TcpFlow, netns, send
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

#: Row 105: the path's MTU is found within this.
FOUND_S = 35.0
#: IP, UDP, sender, record header, inner Ethernet; what a key adds.
OVERHEAD, SEALED = 62, 24
#: A bridge passes frames with a VLAN tag, and such as have other four bytes more than the MTU.
BRIDGE_SLACK = 4


async def forwarder(host: Host) -> dict[str, Any]:
    """Return the router's report on its only connection."""
    (only,) = (await host.report())["Forwarders"]
    return dict(only)


@pytest.mark.daily
@pytest.mark.parametrize(
    "password", [pytest.param(None, marks=pytest.mark.daily), PASSWORD], ids=["plain", "encrypted"]
)
@pytest.mark.weave_smoke(105)
async def test_a_path_that_drops_large_packets(password: str | None) -> None:
    """The nodes find the MTU of the path, and gossip passes as well (row 105)."""
    async with Lab(2, switch_mtu=700, underlay_offloads=False) as lab:
        await lab.start_weft(password=password)
        one, other = lab.containers
        room = 700 + BRIDGE_SLACK - OVERHEAD - (SEALED if password else 0)

        async def found() -> bool:
            return [(await forwarder(host))["MTU"] for host in lab.hosts] == [room, room]

        waited = await until(found, "the path's MTU is found", poll_s=0.2)
        assert waited < FOUND_S
        print(f"found after {waited:.1f} s")
        answers = [(await one.ping(other, count=1, size=10_000, wait_s=2.0)).ok for _ in range(2)]
        assert answers[1]
        text = await lab.hosts[0].weft_status("connections")
        assert f"mtu={room}" in text
        assert "degraded=" in text


@pytest.mark.daily
async def test_a_path_mtu_that_shrinks_without_icmp(stream_tool: Path) -> None:
    async with Lab(2, underlay_offloads=False) as lab:
        await lab.start_weft()
        one, other = lab.containers

        async def at_full() -> bool:
            return bool((await forwarder(lab.hosts[0]))["MTU"] == 1500 - OVERHEAD)

        await until(at_full, "the first MTU is found")
        lab.set_switch_mtu(1000)

        async def large() -> bool:
            return (await one.ping(other, count=1, size=1372, wait_s=0.5)).ok

        assert not await large()
        # at most a heartbeat's interval, four probes, the search
        waited = await until(large, "packets of 1400 bytes pass again")
        assert waited < 20.0
        print(f"large packets pass again after {waited:.1f} s")
        sent = await send(stream_tool, TcpFlow(one, other, other.ipv4, bytes_=2_000_000), 60.0)
        assert sent.bytes == 2_000_000
        assert (await forwarder(lab.hosts[0]))["MTU"] == 1000 + BRIDGE_SLACK - OVERHEAD


@pytest.mark.daily
@pytest.mark.weave_smoke(190)
async def test_jumbo_containers_over_a_common_underlay(stream_tool: Path) -> None:
    """Containers may have a larger MTU than the underlay (row 190)."""
    async with Lab(2) as lab:
        await lab.start_weft(mtu=65535, password=PASSWORD)
        one, other = lab.containers
        assert one.mtu("eth0") == 65535
        sent = await send(stream_tool, TcpFlow(one, other, other.ipv4, bytes_=10_000_000))
        assert sent.bytes == 10_000_000


@pytest.mark.daily
@pytest.mark.parametrize("password", [None, PASSWORD], ids=["plain", "encrypted"])
async def test_a_neighbour_behind_nat(password: str | None) -> None:
    async with Lab(2) as lab:
        first, second = lab.hosts
        rules = (
            "add table ip nat; "
            "add chain ip nat out { type nat hook postrouting priority 100; }; "
            f"add rule ip nat out oifname eth0 udp sport 6783 snat to {second.address}:20000"
        )
        await second.run("nft", rules)
        await first.start_weft(peers=[], password=password)
        await second.start_weft("--no-discovery", peers=[first.address], password=password)
        await lab.wait_connected()
        assert (await forwarder(first))["Address"] == f"{second.address}:20000"
        assert (await forwarder(second))["Address"] == f"{first.address}:6783"
        await first.wait_established(1)
        await second.wait_established(1)


@pytest.mark.usefixtures("short_timers")
@pytest.mark.daily
async def test_a_silent_neighbour_is_given_up() -> None:
    """The connection ends by the overlay's time-out, although TCP still works."""
    async with Lab(2) as lab:
        await lab.start_weft()
        first, second = lab.hosts
        with stopped(second, "router"):

            async def warned() -> bool:
                return 'degraded="no heartbeat for' in await first.weft_status("connections")

            waited = await until(warned, "status says that it is silent", poll_s=0.5)
            assert waited < 25 * TIMER_SCALE + 15

            async def ended() -> bool:
                return int((await first.report())["Router"]["TerminationCount"]) >= 1

            waited = await until(ended, "the connection is ended", poll_s=0.5)
            assert waited < 35 * TIMER_SCALE + 10
        await lab.wait_connected()
