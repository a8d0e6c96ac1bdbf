"""Tests that every byte arrives unchanged: offloads, MTUs, IP versions, VLANs, many flows.

Each value is tested with each IP version, but not all combinations. WEFT_TEST_STREAM_MB sets the
size of the one large TCP stream (1000), WEFT_TEST_SMALL_STREAM_MB that of the others (64).
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import anyio
import pytest

from tests.lab.vlan import add_vlan
from tests.netns.support import PASSWORD, TcpFlow, UdpFlow, counters, drop_fragments, netns, send
from weftnet.lab.container import Container
from weftnet.lab.lab import Lab

pytestmark = netns()

LARGE_BYTES = int(os.environ.get("WEFT_TEST_STREAM_MB", "1000")) * 1_000_000
SMALL_BYTES = int(os.environ.get("WEFT_TEST_SMALL_STREAM_MB", "64")) * 1_000_000
UDP_COUNT = 1000
VID = 9
#: Largest UDP payload, less sender, record header, Ethernet and tag.
VLAN_MTU_MAX = 65507 - 6 - 14 - 18
#: What a lost window at the discovery of the path's MTU may cost.
RESENT_MAX = UDP_COUNT // 10

Family = Literal["ipv4", "ipv6", "vlan ipv4", "vlan ipv6"]


@dataclass(slots=True, frozen=True)
class OffloadCase:
    """One row of the table of cases: which ends have offloads, and what is sent."""

    family: Family
    sender_offloads: bool
    receiver_offloads: bool


#: MTU of the bridge → rows. Each MTU meets each family, each family each state of the offloads.
MATRIX: dict[int, tuple[OffloadCase, ...]] = {
    1280: (
        OffloadCase("ipv4", True, True),
        OffloadCase("ipv6", True, False),
        OffloadCase("vlan ipv4", False, True),
        OffloadCase("vlan ipv6", False, False),
    ),
    1376: (
        OffloadCase("ipv4", True, False),
        OffloadCase("ipv6", False, True),
        OffloadCase("vlan ipv4", False, False),
        OffloadCase("vlan ipv6", True, True),
    ),
    1500: (
        OffloadCase("ipv4", False, True),
        OffloadCase("ipv6", False, False),
        OffloadCase("vlan ipv4", True, True),
        OffloadCase("vlan ipv6", True, False),
    ),
    9000: (
        OffloadCase("ipv4", False, False),
        OffloadCase("ipv6", True, True),
        OffloadCase("vlan ipv4", True, False),
        OffloadCase("vlan ipv6", False, True),
    ),
    65535: (
        OffloadCase("ipv4", True, True),
        OffloadCase("ipv6", False, True),
        OffloadCase("vlan ipv4", False, False),
        OffloadCase("vlan ipv6", True, True),
    ),
}


def _address(target: Container, family: Family) -> str:
    number = target.host.index
    return {
        "ipv4": target.ipv4,
        "ipv6": target.ipv6,
        "vlan ipv4": f"10.9.0.{number}",
        "vlan ipv6": f"fd09::{number}",
    }[family]


def _add_vlans(*containers: Container) -> None:
    """Give each container a VLAN interface, whose MTU leaves room for the tag."""
    for container in containers:
        number = container.host.index
        name = add_vlan(container, VID, f"10.9.0.{number}/24", f"fd09::{number}/64")
        mtu = min(container.mtu(container.interface), VLAN_MTU_MAX)
        container.ip(f"link set {name} mtu {mtu}")


async def _offloads(case: OffloadCase, sender: Container, receiver: Container) -> None:
    await sender.offloads(on=case.sender_offloads)
    await receiver.offloads(on=case.receiver_offloads)


@pytest.mark.daily
@pytest.mark.parametrize("mtu", MATRIX)
async def test_tcp_and_udp(stream_tool: Path, mtu: int) -> None:
    async with Lab(2) as lab:
        await lab.start_weft(mtu=mtu)
        await lab.converged()
        one, other = lab.containers
        assert one.mtu("eth0") == mtu
        _add_vlans(one, other)
        for number, case in enumerate(MATRIX[mtu], start=1):
            sender, receiver = (one, other) if number % 2 else (other, one)
            await _offloads(case, sender, receiver)
            address = _address(receiver, case.family)
            tcp = TcpFlow(sender, receiver, address, bytes_=SMALL_BYTES, seed=number)
            sent = await send(stream_tool, tcp)
            udp = UdpFlow(sender, receiver, address, UDP_COUNT, mtu_payload(mtu, case), number)
            confirmed = await send(stream_tool, udp)
            print(f"mtu {mtu} {case}: {sent.gbps:.2f} Gbit/s, {confirmed.resent} resent")
            assert confirmed.resent <= RESENT_MAX
        found = await counters(lab.hosts[0])
        assert found["drop_bad_offload"] == found["drop_truncated_record"] == 0


def mtu_payload(mtu: int, case: OffloadCase) -> int:
    """Return the UDP payload that fills one IP packet of the container's MTU."""
    headers = 48 if case.family.endswith("ipv6") else 28
    return min(mtu, 9000) - headers


@pytest.mark.daily
async def test_a_large_file(stream_tool: Path) -> None:
    async with Lab(2) as lab:
        await lab.start_weft()
        await lab.converged()
        one, other = lab.containers
        sent = await send(
            stream_tool, TcpFlow(one, other, other.ipv4, bytes_=LARGE_BYTES), timeout_s=170
        )
        print(f"{sent.bytes} bytes in {sent.seconds} s: {sent.gbps:.2f} Gbit/s")
        assert sent.bytes == LARGE_BYTES


async def _mixed_flows(tool: Path, one: Container, other: Container, tcp_bytes: int) -> int:
    """Send TCP and UDP of every family both ways at once; return TCP's bytes in each direction."""
    families: tuple[Family, ...] = ("ipv4", "ipv6", "vlan ipv4", "vlan ipv6")
    flows: list[TcpFlow | UdpFlow] = []
    for seed, family in enumerate(families * 2, start=1):
        source, target = (one, other) if seed <= len(families) else (other, one)
        address = _address(target, family)
        flows.append(TcpFlow(source, target, address, bytes_=tcp_bytes, seed=seed))
        flows.append(UdpFlow(source, target, address, 300, 8900, seed, df=seed % 2 == 0))
    async with anyio.create_task_group() as group:
        for number, flow in enumerate(flows):
            group.start_soon(send, tool, flow, 120.0, str(7100 + number))
    return len(families) * tcp_bytes


@pytest.mark.parametrize(
    "offloads",
    [pytest.param(True, marks=pytest.mark.smoke), pytest.param(False, marks=pytest.mark.daily)],
    ids=["offloads", "no-offloads"],
)
async def test_mixed_flows_at_once(stream_tool: Path, *, offloads: bool) -> None:
    """Segments of many flows, sizes and IP versions are mixed in each batch."""
    async with Lab(2) as lab:
        await lab.start_weft(mtu=9000)
        await lab.converged()
        one, other = lab.containers
        _add_vlans(one, other)
        for container in (one, other):
            await container.offloads(on=offloads)
        await _mixed_flows(stream_tool, one, other, SMALL_BYTES // 4)


@pytest.mark.parametrize(
    "password",
    [pytest.param(None, marks=pytest.mark.daily), pytest.param(PASSWORD, marks=pytest.mark.smoke)],
    ids=["clear", "encrypted"],
)
async def test_the_anyio_pipeline_alone(stream_tool: Path, password: str | None) -> None:
    """With ``--loops none`` neither the kernel nor a worker forwards a frame."""
    async with Lab(2) as lab:
        await lab.start_weft("--loops", "none", mtu=9000, password=password)
        one, other = lab.containers
        _add_vlans(one, other)
        await other.offloads(on=False)
        each_way_bytes = await _mixed_flows(stream_tool, one, other, SMALL_BYTES // 16)
        for host in lab.hosts:
            found = await counters(host)
            assert min(found["captured_bytes"], found["delivered_bytes"]) > each_way_bytes
            assert found["direct_batches"] == found["direct_handoffs"] == 0
            assert found["pipeline_batches"] > 0
            (connection,) = await host.connections()
            assert connection["Overlay"] == "sleeve"
            assert (connection["Cipher"] == "none") == (password is None)
        if password is None:
            assert 'not-fastdp="--loops none' in await lab.hosts[0].weft_status("connections")


async def test_datagrams_that_may_be_fragmented(stream_tool: Path) -> None:
    """The router fragments long packets without DF, and the container reassembles them."""
    async with Lab(3, "line") as lab:
        await drop_fragments(lab)
        await lab.start_weft(mtu=9000)
        await lab.converged()
        first, _, last = lab.containers
        before = await counters(lab.hosts[0])
        flow = UdpFlow(first, last, last.ipv4, 400, 8972, df=False)
        assert (await send(stream_tool, flow)).resent <= 40
        whole = UdpFlow(first, last, last.ipv4, 200, 60000, df=False)
        assert (await send(stream_tool, whole)).resent <= 40
        after = await counters(lab.hosts[0])
        assert after["fragmented_frames"] > before["fragmented_frames"]
        assert after["drop_bad_fragment"] == 0
