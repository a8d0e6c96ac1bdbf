"""Tests of packets that are longer than the path: ICMP answers, their MTU, and fragments.

Ref: docs/protocol/sleeve.md#frames-that-are-too-long, docs/protocol/sleeve.md#icmp-errors,
docs/protocol/sleeve.md#ip-fragments; RFC 792, RFC 1191, RFC 4443 3.2.
"""

from __future__ import annotations

import math
import re
import socket
import time
from collections.abc import AsyncIterator
from contextlib import suppress

import anyio
import pytest
from scapy.layers.inet import ICMP, IP
from scapy.layers.inet6 import ICMPv6PacketTooBig
from scapy.layers.l2 import Ether

from tests.netns.support import OVERHEAD, counters, drop_fragments, grown, netns
from tests.waiting import until
from weftnet.lab.container import Container
from weftnet.lab.frames import bad_checksums
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.sniff import Packet

pytestmark = netns()

_IP_MTU_DISCOVER = 10
#: Sets DF and does not heed what the path says.
_IP_PMTUDISC_PROBE = 3
OVERLAY_MTU = 1500 - OVERHEAD
NARROW_UNDERLAY_MTU = 1400
NARROW_MTU = NARROW_UNDERLAY_MTU - OVERHEAD
#: As in native/src/encapsulation/encap.c.
ANSWERS_PER_SECOND = 1000
FLOOD, BURST = 6000, 500


def _afresh(lab: Lab) -> Lab:
    """Make the containers of a shared lab forget the path MTUs and neighbours of earlier tests."""
    for container in lab.containers:
        container.ip("route flush cache table all", "neigh flush dev eth0 nud all")
    return lab


@pytest.fixture
def lab(shared_pair: Lab) -> Lab:
    return _afresh(shared_pair)


@pytest.fixture
def narrow_line(shared_line: Lab) -> Lab:
    return _afresh(shared_line)


@pytest.fixture
def unlike(shared_unlike: Lab) -> Lab:
    return _afresh(shared_unlike)


@pytest.fixture(scope="module")
async def shared_pair(anyio_backend: object) -> AsyncIterator[Lab]:
    """Connect two hosts whose containers may send more than the underlay carries."""
    async with Lab(2) as built:
        await drop_fragments(built)
        await built.start_weft(mtu=9000)
        await built.converged()
        yield built


@pytest.fixture(scope="module")
async def shared_line(anyio_backend: object) -> AsyncIterator[Lab]:
    """Connect three hosts in a line, where the second path is narrower than the first."""
    async with Lab(3, "line") as built:
        _, h2, h3 = built.hosts
        for host, other in ((h2, h3), (h3, h2)):
            host.ip(f"route add {other.address}/32 dev eth0 mtu {NARROW_UNDERLAY_MTU}")
        await drop_fragments(built)
        await built.start_weft(mtu=9000)
        await built.converged()
        yield built


@pytest.fixture(scope="module")
async def shared_unlike(anyio_backend: object) -> AsyncIterator[Lab]:
    """Connect two hosts: the second one's bridge accepts longer packets, as with Weave Net."""
    async with Lab(2) as built:
        first, second = built.hosts
        await first.start_weft(peers=[])
        await second.start_weft(peers=[first.address], mtu=65535)
        await built.wait_connected()
        await built.converged()  # the second container's ARP requests need broadcast routes
        await until(lambda: _carries_fragments(second), "the underlay is known to carry fragments")
        yield built


async def _carries_fragments(host: Host) -> bool:
    return all(each["StackFragmentation"] for each in (await host.report())["Forwarders"])


async def _reported_mtu(source: Container, target: str, size: int, *options: str) -> int | None:
    """Return the MTU in the response to a long ping, or None if there is no response."""
    argv = ("ping", "-n", "-c2", "-i0.2", "-W0.5", f"-s{size}", "-Mdo", *options, target)
    said = (await source.run(*argv, check=False)).stdout
    # "Frag needed and DF set (mtu = 1438)" or "Packet too big: mtu=1438"
    found = re.search(r"From (\S+) icmp_seq=1 (?:Frag needed|Packet too big).*mtu ?= ?(\d+)", said)
    if found is None:
        return None
    assert found[1] == target
    return int(found[2])


def _answers(packets: list[Packet], kind: type[ICMP] | type[ICMPv6PacketTooBig]) -> list[Ether]:
    found = []
    for packet in packets:
        ether = Ether(packet.data)
        if kind in ether and (kind is not ICMP or ether[ICMP].type == 3):
            assert bad_checksums(packet.data) == []
            found.append(ether)
    return found


@pytest.mark.smoke
async def test_ipv4_with_df_gets_fragmentation_needed(lab: Lab) -> None:
    one, other = lab.containers
    before = await counters(lab.hosts[0])
    with one.capture() as capture:
        assert await _reported_mtu(one, other.ipv4, 5000) == OVERLAY_MTU
        answers = _answers(capture.packets(), ICMP)
    assert len(answers) == 1, "the second ping knows already"
    (answer,) = answers
    assert (answer.src, answer.dst) == (other.mac, one.mac)
    assert (answer[IP].src, answer[IP].dst) == (other.ipv4, one.ipv4)
    assert (answer[ICMP].code, answer[ICMP].nexthopmtu) == (4, OVERLAY_MTU)
    quoted = answer[ICMP].payload
    assert (quoted.src, quoted.dst, quoted.len) == (one.ipv4, other.ipv4, 5028)
    found = grown(before, await counters(lab.hosts[0]))
    assert found["too_big_answers"] == found["drop_too_big"] == 1
    # The number is right: that much passes, one more does not.
    assert (await one.ping(other, size=OVERLAY_MTU - 28, dont_fragment=True)).received == 3
    assert (await one.ping(other, size=OVERLAY_MTU - 27, dont_fragment=True)).received == 0


@pytest.mark.smoke
async def test_ipv6_gets_packet_too_big(lab: Lab) -> None:
    one, other = lab.containers
    with one.capture() as capture:
        assert await _reported_mtu(one, other.ipv6, 5000, "-6") == OVERLAY_MTU
        answers = _answers(capture.packets(), ICMPv6PacketTooBig)
    assert len(answers) == 1
    assert answers[0][ICMPv6PacketTooBig].mtu == OVERLAY_MTU
    assert (answers[0].src, answers[0].dst) == (other.mac, one.mac)
    # The container fragments what it may; the other end learns the MTU at its first response.
    assert (await one.ping(other, size=5000, ipv6=True)).received >= 2
    size = OVERLAY_MTU - 48
    assert (await one.ping(other, size=size, ipv6=True, dont_fragment=True)).received == 3
    assert (await one.ping(other, size=size + 1, ipv6=True, dont_fragment=True)).received == 0


@pytest.mark.parametrize("size", [1411, 5000, 20000, 60000])
@pytest.mark.smoke
async def test_ipv4_without_df_is_fragmented(lab: Lab, size: int) -> None:
    one, other = lab.containers
    before = await counters(lab.hosts[0])
    assert (await one.ping(other, size=size, dont_fragment=False)).received == 3
    assert grown(before, await counters(lab.hosts[0]))["fragmented_frames"] >= 3


async def test_no_icmp_for_an_error_or_a_broadcast(lab: Lab) -> None:
    """Flooded frames get no response, because every neighbour would send one."""
    one, other = lab.containers
    one.ip(f"neigh replace {other.ipv4} lladdr 02:00:00:00:99:99 dev eth0")
    before = await counters(lab.hosts[0])
    assert await _reported_mtu(one, other.ipv4, 5000) is None
    found = grown(before, await counters(lab.hosts[0]))
    assert found["flooded_frames"] >= 2
    assert not {"too_big_answers", "drop_too_big_flooded"} & found.keys()


async def test_the_relay_before_the_narrow_link_sends_icmp(narrow_line: Lab) -> None:
    first, middle, last = narrow_line.containers
    before = [await counters(host) for host in narrow_line.hosts]
    with first.capture() as capture:
        # Fits the first link, not the second: h2 answers, in the name of the last container.
        assert await _reported_mtu(first, last.ipv4, NARROW_MTU - 27) == NARROW_MTU
        answers = _answers(capture.packets(), ICMP)
    assert len(answers) == 1
    assert answers[0].src == last.mac
    after = [await counters(host) for host in narrow_line.hosts]
    reported = [grown(b, a).get("too_big_answers", 0) for b, a in zip(before, after, strict=True)]
    assert reported == [0, 1, 0]
    assert (await first.ping(last, size=NARROW_MTU - 28, dont_fragment=True)).received == 3
    # Other paths keep their own number.
    assert (await first.ping(middle, size=OVERLAY_MTU - 28, dont_fragment=True)).received == 3


async def test_the_relay_sends_icmpv6(narrow_line: Lab) -> None:
    first, _, last = narrow_line.containers
    assert await _reported_mtu(first, last.ipv6, NARROW_MTU - 47, "-6") == NARROW_MTU
    assert (await first.ping(last, size=3000, ipv6=True, count=4)).received >= 2


async def test_too_big_for_both_links(narrow_line: Lab) -> None:
    """The first router answers for its path, and then the relay for the next one."""
    first, _, last = narrow_line.containers
    assert await _reported_mtu(first, last.ipv4, 5000) == OVERLAY_MTU
    assert await _reported_mtu(first, last.ipv4, OVERLAY_MTU - 28) == NARROW_MTU
    assert (await first.iperf(last)).gbps > 0.02


async def test_the_relay_fragments_without_df(narrow_line: Lab) -> None:
    first, _, last = narrow_line.containers
    before = await counters(narrow_line.hosts[1])
    assert (await first.ping(last, size=NARROW_MTU - 27, dont_fragment=False)).received == 3
    assert (await first.ping(last, size=5000, dont_fragment=False)).received == 3
    assert grown(before, await counters(narrow_line.hosts[1]))["fragmented_frames"] >= 3


async def test_icmp_is_rate_limited(lab: Lab) -> None:
    """A sender that ignores the responses gets only a limited number of them each second."""
    one, other = lab.containers
    await one.ping(other)
    await anyio.sleep(1.0)  # the limit is for each second: share none with other tests
    before = await counters(lab.hosts[0])
    sender = one.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
    begun = time.monotonic()
    with sender:
        sender.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)
        for sent in range(BURST, FLOOD + 1, BURST):  # no more than the TAP device's queue holds
            for _ in range(BURST):
                with suppress(OSError):  # an answer to an earlier one
                    sender.sendto(bytes(5000), (other.ipv4, 9))

            async def counted(sent: int = sent) -> bool:
                return grown(before, await counters(lab.hosts[0])).get("drop_too_big") == sent

            await until(counted, f"{sent} packets are too big")
    seconds = math.ceil(time.monotonic() - begun) + 1  # that the router's clock saw begin
    answers = grown(before, await counters(lab.hosts[0]))["too_big_answers"]
    assert ANSWERS_PER_SECOND <= answers <= ANSWERS_PER_SECOND * seconds
    await anyio.sleep(1.0)


@pytest.mark.parametrize("size", [1411, 10_000, 60_000])
async def test_a_narrow_bridge_gets_fragments(unlike: Lab, size: int) -> None:
    one, other = unlike.containers
    assert (one.host.mtu("weave"), other.host.mtu("weave")) == (OVERLAY_MTU, 65535)
    before = await counters(one.host)
    assert (await other.ping(one, size=size, dont_fragment=False)).received == 3
    # and back: what answers is one packet as long as what was asked
    assert (await one.ping(other, size=size)).received == 3
    assert grown(before, await counters(one.host))["fragmented_frames"] >= 6


async def test_the_router_of_a_narrow_bridge_sends_icmp() -> None:
    """The path carries packets that are longer than the bridge at its end accepts."""
    async with Lab(2, underlay_mtu=9000) as lab:
        first, second = lab.hosts
        await first.start_weft(mtu=1400)
        await second.start_weft(mtu=65535, peers=[first.address])
        await lab.wait_connected()
        await lab.converged()
        one, other = lab.containers
        before = await counters(first)
        assert await _reported_mtu(other, one.ipv4, 5000) == 1400
        assert await _reported_mtu(other, one.ipv6, 5000, "-6") == 1400
        assert grown(before, await counters(first))["too_big_answers"] == 2
        assert (await other.ping(one, size=1372, dont_fragment=True)).received == 3
        assert (await other.ping(one, size=5000, dont_fragment=False)).received == 3


@pytest.mark.parametrize("capture", ["tap", pytest.param("packet", marks=pytest.mark.daily)])
async def test_a_container_with_a_larger_mtu_than_the_bridge(capture: str) -> None:
    """Containers that an earlier router attached have such an MTU; their packets are not lost."""
    async with Lab(2) as lab:
        await lab.start_weft("--capture", capture)
        await lab.converged()
        one, other = lab.containers
        assert one.host.mtu("weave") == OVERLAY_MTU
        for container in lab.containers:
            container.set_mtu(65535)
        assert await _reported_mtu(one, other.ipv4, 5000) == OVERLAY_MTU
        assert await _reported_mtu(one, other.ipv6, 5000, "-6") == OVERLAY_MTU
        for size in (1411, 10_000, 60_000):
            assert (await one.ping(other, size=size, dont_fragment=False)).received == 3
        assert (await one.iperf(other, length=10_000, bitrate="50M")).gbps > 0.04
