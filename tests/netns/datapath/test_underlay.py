"""Tests that every datagram on the underlay follows the specification.

Three nodes, as a mesh and as a line, exchange all kinds of traffic, and the uplink of every host is
recorded. Ref: docs/protocol/sleeve.md#relay-and-broadcast, docs/protocol/sleeve.md#plain-datagrams,
docs/protocol/sleeve.md#sending-frames.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import anyio
import pytest

from tests.lab.vlan import add_vlan
from tests.netns.datapath import underlay
from tests.netns.support import TcpFlow, UdpFlow, netns, send
from weftnet.lab.container import Container
from weftnet.lab.decode import Record
from weftnet.lab.frames import ethernet
from weftnet.lab.lab import Lab
from weftnet.lab.sniff import Capture, Packet
from weftnet.router.held_routes import HOLD_S

pytestmark = netns()

MTU = 1500
BROADCAST = b"\xff" * 6
Captured = dict[str, list[Packet]]


async def _traffic(lab: Lab, tool: Path) -> None:
    """Exchange ARP, small and large pings, IPv6, TCP, UDP and VLAN frames."""
    containers = lab.containers
    first, second, last = containers[0], containers[1], containers[-1]
    for container in containers:
        container.ip("neigh flush all")
    for other in (second, last):
        assert (await first.ping(other)).lost == 0
        assert (await first.ping(other, ipv6=True)).lost == 0
    assert (await first.ping(last, size=1410, dont_fragment=True)).lost == 0
    assert (await first.ping(last, size=4000, dont_fragment=False)).lost == 0
    assert (await first.ping(last, size=4000, ipv6=True, count=5)).received >= 3
    for container in containers:
        await container.run("ping", "-b", "-c1", "-W0.1", "10.47.255.255", check=False)
    flows: list[TcpFlow | UdpFlow] = [
        TcpFlow(first, last, last.ipv4, bytes_=6_000_000),
        TcpFlow(last, first, first.ipv6, bytes_=3_000_000),
        UdpFlow(first, last, last.ipv4, count=300, size_max=1400),
        UdpFlow(last, first, first.ipv4, count=100, size_max=6000, df=False),
    ]
    for flow in flows:
        await send(tool, flow)
    await _vlan(first, last, tool)


async def _vlan(first: Container, last: Container, tool: Path) -> None:
    add_vlan(first, 7, "10.7.0.1/24")
    add_vlan(last, 7, "10.7.0.2/24")
    assert (await first.ping("10.7.0.2", count=3, size=1400)).received == 3
    await send(tool, TcpFlow(first, last, "10.7.0.2", bytes_=1_000_000))


async def _record(lab: Lab, tool: Path) -> Captured:
    """Return what the uplink of each host carried during all kinds of traffic."""
    with ExitStack() as stack:
        captures: dict[str, Capture] = {
            host.name: stack.enter_context(host.capture()) for host in lab.hosts
        }
        await _traffic(lab, tool)
        await anyio.sleep(0.2)
        return {name: list(capture.packets()) for name, capture in captures.items()}


def _assert_conforms(captured: Captured) -> None:
    for name, packets in captured.items():
        assert not underlay.oversized(packets, MTU), name
        seen = underlay.read(packets)
        assert len(seen) > 20, name
        assert underlay.faults(seen) == [], name
        assert underlay.scapy_disagrees(underlay.one_of_each_kind(seen)) == [], name


def _assert_every_kind_was_there(captured: Captured) -> None:
    kinds: Counter[str] = Counter()
    for one in underlay.read(captured["h1"]):
        for record in one.datagram.records:
            kind, at, vlan = ethernet(record.frame)
            kinds["vlan" if vlan else f"{kind:04x}"] += 1
            if kind == 0x0800 and vlan is None:
                kinds[f"ipv4/{record.frame[at + 9]}"] += 1
                (flags,) = struct.unpack_from("!H", record.frame, at + 6)
                kinds["df" if flags & 0x4000 else "no df"] += 1
                kinds["fragment"] += bool(flags & 0x3FFF)
        kinds["several records"] += len(one.datagram.records) > 1
        kinds["underlay fragments"] += one.datagram.fragments > 1
    wanted = {"0806", "86dd", "vlan", "ipv4/1", "ipv4/6", "ipv4/17", "df", "no df", "fragment"}
    assert wanted <= {kind for kind, count in kinds.items() if count}, kinds


def _directed(records: Sequence[Record], source: str, *, broadcast: bool) -> list[Record]:
    """Return the records that peer ``source`` captured, for single receivers or for groups."""
    return [
        record
        for record in records
        if record.source == source and bool(record.frame[0] & 1) == broadcast
    ]


def _says_too_big_in_a_vlan(record: Record) -> bool:
    kind, at, vlan = ethernet(record.frame)
    packet = record.frame[at:]
    return vlan is not None and (kind, packet[9], packet[20:22]) == (0x0800, 1, b"\3\4")


@pytest.mark.weave_smoke(101)
async def test_mesh(stream_tool: Path) -> None:
    async with Lab(3, "mesh", underlay_mtu=MTU) as lab:
        await lab.start_weft("--no-fastdp")
        await lab.converged()
        # The mesh began as a star. Floods follow that tree too, until its routes are no longer
        # held. A hold is rounded up to a whole second, and a busy router may end it late.
        await anyio.sleep(HOLD_S + 2)
        captured = await _record(lab, stream_tool)
        _assert_conforms(captured)
        _assert_every_kind_was_there(captured)
        h1, h2, h3 = (host.peer_name for host in lab.hosts)
        for host in lab.hosts:
            sent = list(underlay.records(underlay.read(captured[host.name]), outgoing=True))
            # Nobody relays in a mesh, and a broadcast names each neighbour once.
            assert {record.source for record in sent} == {host.peer_name}
            groups = Counter(r.destination for r in _directed(sent, host.peer_name, broadcast=True))
            others = {h1, h2, h3} - {host.peer_name}
            assert groups.keys() == others
            assert len(set(groups.values())) == 1, groups


@pytest.mark.daily
async def test_line_relays_and_keeps_the_source(stream_tool: Path) -> None:
    async with Lab(3, "line", underlay_mtu=MTU) as lab:
        await lab.start_weft("--no-fastdp")
        await lab.converged()
        captured = await _record(lab, stream_tool)
        _assert_conforms(captured)
        _assert_every_kind_was_there(captured)
        h1, h2, h3 = (host.peer_name for host in lab.hosts)
        middle = underlay.read(captured["h2"])
        arrived = list(underlay.records(middle, outgoing=False))
        left = list(underlay.records(middle, outgoing=True))
        for here, there in ((h1, h3), (h3, h1)):
            unicast = [
                record
                for record in _directed(arrived, here, broadcast=False)
                if record.destination != h2
            ]
            passed_on = _directed(left, here, broadcast=False)
            # Source, destination and every byte of the frame are as they came.
            assert len(unicast) > 100
            assert Counter(unicast) <= Counter(passed_on)
            # A full frame of the VLAN is too long for the next link, too, so the middle answers it.
            assert all(map(_says_too_big_in_a_vlan, Counter(passed_on) - Counter(unicast)))
            assert {record.destination for record in passed_on} == {there}
            flooded = _directed(arrived, here, broadcast=True)
            reflooded = _directed(left, here, broadcast=True)
            assert {record.destination for record in flooded} == {h2}
            assert {record.destination for record in reflooded} == {there}
            assert Counter(r.frame for r in flooded) == Counter(r.frame for r in reflooded)
            assert flooded
        assert any(r.frame[:6] == BROADCAST for r in _directed(arrived, h1, broadcast=True))
        # The ends of the line send to the middle only.
        for host in (lab.hosts[0], lab.hosts[2]):
            for one in underlay.read(captured[host.name]):
                ends = {one.datagram.source, one.datagram.destination}
                assert lab.hosts[1].address in ends


@pytest.mark.parametrize(
    "underlay_offloads",
    [pytest.param(False, marks=pytest.mark.daily), True],
    ids=["no-offloads", "offloads"],
)
async def test_jumbo_underlay(stream_tool: Path, *, underlay_offloads: bool) -> None:
    """Datagrams fill a larger underlay MTU, with and without offloads of the network card."""
    async with Lab(2, underlay_mtu=4000, underlay_offloads=underlay_offloads) as lab:
        await lab.start_weft("--no-fastdp")
        await lab.converged()
        one, other = lab.containers
        assert one.mtu("eth0") == 4000 - 62
        with lab.hosts[0].capture() as capture:
            await send(stream_tool, TcpFlow(one, other, other.ipv4, bytes_=5_000_000))
            await send(stream_tool, TcpFlow(other, one, one.ipv6, bytes_=5_000_000))
            await send(stream_tool, UdpFlow(one, other, other.ipv4, count=200, size_max=3900))
            packets = list(capture.packets())
        assert not underlay.oversized(packets, 4000)
        assert max(len(packet.data) for packet in packets) > 3900
        seen = underlay.read(packets)
        assert underlay.faults(seen) == []
