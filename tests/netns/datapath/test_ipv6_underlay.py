"""Tests of the router on an IPv6 underlay: paths with a small MTU, and neighbours of both families.

Ref: docs/protocol/sleeve.md#mtu-of-a-path.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.netns.support import PASSWORD, TcpFlow, counters, grown, netns, send, until_logged
from tests.waiting import until
from weftnet.base.ip import IPV6_MTU_MIN
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

OVERHEAD = 82
#: A bridge passes four bytes more than its MTU, for a VLAN tag.
BRIDGE_SLACK = 4


async def until_mtus(host: Host, *mtus: int) -> None:
    async def found() -> bool:
        return sorted(each["MTU"] for each in (await host.report())["Forwarders"]) == sorted(mtus)

    await until(found, f"{host.name} has the MTUs {mtus}", poll_s=0.2)


async def check_tcp(tool: Path, one: Container, other: Container) -> None:
    await send(tool, TcpFlow(one, other, other.ipv4, bytes_=1_000_000))
    await send(tool, TcpFlow(other, one, one.ipv6, bytes_=1_000_000))


def too_big_errors(container: Container) -> int:
    found = re.search(r"Icmp6InPktTooBigs\s+(\d+)", container.read("/proc/thread-self/net/snmp6"))
    assert found is not None
    return int(found[1])


async def test_paths_that_leave_less_than_1280(stream_tool: Path) -> None:
    """First the switch silently drops packets above 1300 bytes, then the uplinks have 1280."""
    async with Lab(
        2, underlay="ipv6", switch_mtu=1300 - BRIDGE_SLACK, underlay_offloads=False
    ) as lab:
        await lab.start_weft()
        one, other = lab.containers
        assert one.mtu("eth0") == 1500 - OVERHEAD
        for host in lab.hosts:
            await until_mtus(host, 1300 - OVERHEAD)
        await check_tcp(stream_tool, one, other)

        for host in lab.hosts:
            host.set_underlay_mtu(IPV6_MTU_MIN)
        await check_tcp(stream_tool, one, other)
        await until_mtus(lab.hosts[0], IPV6_MTU_MIN - OVERHEAD)
        for size in (IPV6_MTU_MIN, one.mtu("eth0")):
            assert (await one.ping(other, size=size - 48, ipv6=True, dont_fragment=True)).lost == 0
        assert too_big_errors(one) == too_big_errors(other) == 0


@pytest.mark.smoke
async def test_a_host_with_both_families_relays(stream_tool: Path) -> None:
    """It keeps IPv4's MTU. The threads forward there, and the pipeline on the IPv6 host."""
    async with Lab(3, "line", underlay=["ipv4", "both", "ipv6"]) as lab:
        options = ([], [], ["--pkt-debug"])
        for host, own in zip(lab.hosts, options, strict=True):
            peers = lab.targets(host)
            await host.start_weft("--no-discovery", *own, peers=peers, password=PASSWORD)
        await lab.wait_connected()
        first, _, last = lab.containers
        middle, logging = lab.hosts[1:]
        assert [each.mtu("eth0") for each in lab.containers] == [1414, 1414, 1394]
        await until_mtus(middle, 1414, 1394)
        shown = {each["Address"] for each in (await middle.report())["Forwarders"]}
        assert shown == {f"{lab.hosts[0].address}:6783", f"[{logging.address}]:6783"}

        before = await counters(middle)
        await check_tcp(stream_tool, first, last)
        more = grown(before, await counters(middle))
        assert more["relayed_frames"] > 1000
        assert more["direct_batches"] > more.get("pipeline_batches", 0)
        assert (await first.ping(last, size=1414 - 48, ipv6=True, count=4)).received >= 2
        assert too_big_errors(first) > 0
        await until_logged(logging, "frame injected")


async def test_jumbo_frames(stream_tool: Path) -> None:
    async with Lab(2, underlay="ipv6", underlay_mtu=9000) as lab:
        await lab.start_weft()
        one, other = lab.containers
        assert one.mtu("eth0") == 9000 - OVERHEAD
        await until_mtus(lab.hosts[0], 9000 - OVERHEAD)
        await check_tcp(stream_tool, one, other)
