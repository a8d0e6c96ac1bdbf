"""Tests of received frames that are longer than our bridge takes.

The bridge of a Weave Net router has an MTU of 65535 by default, so its containers may send longer
packets than ours can receive.
"""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scapy.layers.inet import ICMP, IP
from scapy.layers.inet6 import ICMPv6PacketTooBig
from scapy.layers.l2 import Ether

from tests.native import wire
from tests.native.fragments import rebuilt
from tests.native.world import (
    BROADCAST,
    DatapathHarness,
    datagram,
    frame_of,
    mac_of,
    name_of,
    record,
)
from weftnet.lab.frames import bad_checksums

pytestmark = pytest.mark.native

BRIDGE_MTU = 1438
OURS, THEIRS, NOBODYS = 1, 11, 99


def world_of(mtu: int = BRIDGE_MTU) -> DatapathHarness:
    """Make a world with the MAC address OURS on our bridge, and THEIRS at neighbour 1."""
    world = DatapathHarness(3, broadcast={0: [1, 2], 1: []})
    world.datapath.set_port_mtu(mtu)
    world.learn(0, OURS)
    return world


def ip4(size: int, *, df: bool, dst: int | bytes = OURS, identity: int = 7) -> bytes:
    """Return an IPv4 frame that has a packet of ``size`` bytes."""
    payload = bytes(number & 0xFF for number in range(size - 28))
    packet = wire.ip4(wire.udp(payload), flags=wire.DF if df else 0, ident=identity)
    return framed(packet, 0x0800, dst)


def ip6(size: int, dst: int | bytes = OURS) -> bytes:
    return framed(wire.ip6(wire.udp(bytes(size - 48))), 0x86DD, dst)


def framed(packet: bytes, ethertype: int, dst: int | bytes) -> bytes:
    to = dst if isinstance(dst, bytes) else mac_of(dst)
    return wire.eth(packet, ethertype, mac_of(THEIRS), to)


def arriving(frame: bytes) -> bytes:
    return datagram(1, record(1, 0, frame))


def joined(pieces: list[bytes]) -> bytes:
    """Return the payload of the packet that the fragments form."""
    parts = sorted((Ether(piece)[IP] for piece in pieces), key=lambda ip: ip.frag)
    whole = b""
    for part in parts:
        assert part.frag * 8 == len(whole)
        assert ("MF" in part.flags) == (part is not parts[-1])
        whole += bytes(part.payload)[: part.len - 20]
    return whole


@pytest.mark.parametrize("df", [False, True])
def test_what_fits_goes_as_it_is(df: bool) -> None:
    frame = ip4(BRIDGE_MTU, df=df)
    world = world_of()
    assert world.receive(arriving(frame)).frames == [frame]
    assert world.drops() == {}


@pytest.mark.parametrize("dst", [OURS, NOBODYS, BROADCAST], ids=["ours", "unknown", "broadcast"])
def test_ip4_without_df_is_fragmented(dst: int | bytes) -> None:
    world = world_of()
    frame = ip4(10_028, df=False, dst=dst)
    outcome = world.receive(arriving(frame))
    assert len(outcome.frames) == 8
    for piece in outcome.frames:
        assert bad_checksums(piece) == []
        assert len(piece) <= BRIDGE_MTU + 14
        assert Ether(piece)[IP].id == 7
    assert joined(outcome.frames) == frame[34:]
    assert outcome.sent == []
    assert world.counted()["fragmented_frames"] == 1


def test_ip4_with_df_gets_an_icmp_error() -> None:
    world = world_of()
    outcome = world.receive(arriving(ip4(BRIDGE_MTU + 1, df=True)))
    assert outcome.frames == []
    (sent,) = outcome.sent
    assert (sent.to, sent.src, sent.dst) == (1, name_of(0), name_of(1))
    answer = Ether(sent.frame)
    assert bad_checksums(sent.frame) == []
    assert bytes.fromhex(answer.src.replace(":", "")) == mac_of(OURS)
    assert bytes.fromhex(answer.dst.replace(":", "")) == mac_of(THEIRS)
    assert (answer[ICMP].type, answer[ICMP].code, answer[ICMP].nexthopmtu) == (3, 4, BRIDGE_MTU)
    grown = world.counted()
    assert (grown["drop_too_big"], grown["too_big_answers"]) == (1, 1)
    assert "relayed_frames" not in grown


def test_ip6_gets_an_icmp_error() -> None:
    outcome = world_of().receive(arriving(ip6(3000)))
    assert outcome.frames == []
    (sent,) = outcome.sent
    assert Ether(sent.frame)[ICMPv6PacketTooBig].mtu == BRIDGE_MTU


def test_ip6_below_its_minimum_stays() -> None:
    frame = ip6(1280)
    assert world_of(1200).receive(arriving(frame)).frames == [frame]


TAGS = {
    "plain": b"",
    "802.1Q": bytes.fromhex("81000005"),
    "QinQ": bytes.fromhex("88a8000781000005"),
}


def tagged(frame: bytes, tags: bytes) -> bytes:
    return frame[:12] + tags + frame[12:]


@pytest.mark.parametrize("tags", TAGS.values(), ids=TAGS)
@pytest.mark.parametrize("dst", [NOBODYS, BROADCAST], ids=["unknown", "broadcast"])
@pytest.mark.parametrize("version", [4, 6])
def test_flooded_frames_are_fragmented_even_with_df(
    version: int, dst: int | bytes, tags: bytes
) -> None:
    """Flooded frames are fragmented even with DF, because no ICMP error is allowed for them."""
    world = world_of()
    frame = ip4(3000, df=True, dst=dst, identity=0) if version == 4 else ip6(3000, dst)
    outcome = world.receive(*[arriving(tagged(frame, tags))] * 2)
    assert len(outcome.frames) == 6
    for pieces in (outcome.frames[:3], outcome.frames[3:]):
        assert rebuilt(pieces) == tagged(frame, tags)
        assert all(len(piece) <= BRIDGE_MTU + 14 + len(tags) for piece in pieces)
    at = 18 + len(tags) if version == 4 else 58 + len(tags)  # the identification
    assert outcome.frames[0][at : at + 4] != outcome.frames[3][at : at + 4]
    assert outcome.sent == []
    assert world.drops() == {}


def test_the_next_peer_gets_what_came() -> None:
    """A frame that our bridge gets in fragments is passed on to the next peer in one piece."""
    world = DatapathHarness(3, broadcast={0: [1, 2], 1: [2]}, mtu=9000, stack_frag=True)
    world.datapath.set_port_mtu(BRIDGE_MTU)
    frame = ip4(3000, df=True, dst=BROADCAST)
    outcome = world.receive(arriving(frame))
    assert len(outcome.frames) == 3
    assert [(sent.to, sent.frame) for sent in outcome.sent] == [(2, frame)]


def test_ip6_fragments_are_fragmented_again() -> None:
    payload = bytes(number & 0xFF for number in range(4000))
    whole = framed(wire.ip6(payload), 0x86DD, BROADCAST)
    head = bytes.fromhex("11000001c0ffee00")
    first = framed(wire.ip6(head + payload[:2000], proto=44), 0x86DD, BROADCAST)
    rest = bytes.fromhex("110007d0c0ffee00") + payload[2000:]
    second = framed(wire.ip6(rest, proto=44), 0x86DD, BROADCAST)
    outcome = world_of().receive(arriving(first), arriving(second))
    assert len(outcome.frames) == 4
    assert rebuilt(outcome.frames) == whole


@pytest.mark.parametrize("tags", TAGS.values(), ids=TAGS)
@pytest.mark.parametrize("version", [4, 6])
def test_senders_behind_vlan_tags_get_icmp_errors(version: int, tags: bytes) -> None:
    frame = ip4(BRIDGE_MTU + 1, df=True) if version == 4 else ip6(BRIDGE_MTU + 1)
    outcome = world_of().receive(arriving(tagged(frame, tags)))
    assert outcome.frames == []
    (sent,) = outcome.sent
    assert sent.frame[12 : 12 + len(tags)] == tags
    answer = Ether(sent.frame)
    assert bad_checksums(sent.frame) == []
    if version == 4:
        assert answer[ICMP].nexthopmtu == BRIDGE_MTU
    else:
        assert answer[ICMPv6PacketTooBig].mtu == BRIDGE_MTU


def test_frames_that_are_no_ip_stay() -> None:
    frame = frame_of(THEIRS, OURS, bytes(3000))
    assert world_of().receive(arriving(frame)).frames == [frame]


def test_what_cannot_be_fragmented_stays() -> None:
    """A frame without the end of its packet is delivered as it is."""
    frame = ip4(3000, df=True, dst=BROADCAST)[:-1]
    assert world_of().receive(arriving(frame)).frames == [frame]


def test_icmp_errors_are_bounded() -> None:
    world = world_of()
    frame = arriving(ip4(2000, df=True))
    for _ in range(30):
        world.receive(*[frame] * 60)
    grown = world.counted()
    assert (grown["drop_too_big"], grown["too_big_answers"]) == (1800, 1000)


def test_a_relay_leaves_the_size_to_the_end() -> None:
    world = DatapathHarness(3, unicast={1: 1, 2: 2}, mtu=9000)
    world.datapath.set_port_mtu(BRIDGE_MTU)
    frame = ip4(5000, df=True)
    (sent,) = world.receive(datagram(1, record(1, 2, frame))).sent
    assert (sent.to, sent.frame) == (2, frame)


@pytest.mark.slow
def test_order_within_a_flow_and_room() -> None:
    """Frames whose fragments exceed the batch are counted; the others arrive whole and in order."""
    world = world_of(576)
    small = ip4(100, df=False, identity=1)
    frames = [small, *(ip4(60_000, df=False, identity=2 + n) for n in range(40)), small]
    outcome = world.receive(*(arriving(frame) for frame in frames))
    assert outcome.frames[0] == outcome.frames[-1] == small
    grown = world.counted()
    lost = grown.get("drop_batch_full", 0)
    assert grown["fragmented_frames"] + lost == 40
    assert lost > 0
    by_identity: dict[int, list[bytes]] = {}
    for piece in outcome.frames[1:-1]:
        by_identity.setdefault(Ether(piece)[IP].id, []).append(piece)
    assert list(by_identity) == sorted(by_identity)
    assert len(by_identity) == 40 - lost
    for pieces in by_identity.values():
        assert joined(pieces) == ip4(60_000, df=False)[34:]


@pytest.mark.slow
@settings(max_examples=60)
@given(
    sizes=st.lists(st.integers(60, 9000), min_size=1, max_size=20),
    mtu=st.integers(576, 3000),
    df=st.booleans(),
)
def test_nothing_longer_ever_comes_out(sizes: list[int], mtu: int, df: bool) -> None:
    world = world_of(mtu)
    frames = [ip4(size, df=df, identity=number) for number, size in enumerate(sizes)]
    outcome = world.receive(*(arriving(frame) for frame in frames), coalesce=False)
    assert all(len(frame) <= mtu + 14 for frame in outcome.frames)
    if not df:
        assert sum(len(frame) - 34 for frame in outcome.frames) == sum(sizes) - 20 * len(sizes)
