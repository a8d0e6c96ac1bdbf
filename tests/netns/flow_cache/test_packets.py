"""Tests of single packets in the flow cache: their headers, their order, and forged packets."""

from __future__ import annotations

import socket
import struct
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

import pytest

from tests.netns.flow_cache.changes import (
    Command,
    PauseRouter,
    SocketOption,
    congestion,
    traffic_class,
)
from tests.netns.flow_cache.flows import INNER_AT, Flow, Headers, Plan, read_tag
from tests.netns.flow_cache.network import (
    MASQUERADED_UDP,
    REMOTE_UDP,
    TCP6_OVER_4,
    UDP4_OVER_6,
    UDP6_OVER_4,
    UDP6_OVER_6,
)
from tests.netns.flow_cache.pair import MESSAGES, ComparedTraffic, NetworkPair, find_broken
from tests.netns.flow_cache.streams import drain
from tests.netns.support import netns
from weftnet.base.ip import Family

pytestmark = [*netns(), pytest.mark.alone]

_ECT_1, _ECT_0 = 1, 2
#: The window in the tag of forged messages.
_FORGED = 999_999
#: Longer than a period of the cache, so that some packets take the ordinary path.
_PERIOD_S = 0.6
_BURST = 5


def _copy_datagram(traffic: ComparedTraffic) -> bytes:
    """Return a VXLAN datagram from pod a to pod c, with the tag of forged ones."""
    flow = traffic.cached.flows[REMOTE_UDP]
    datagram = next(each for each in traffic.record(0.1) if flow.tag(0, 0) in each)
    datagram = datagram.replace(flow.tag(0, 0), flow.tag(_FORGED, 0))
    return _replace(datagram, INNER_AT + 40, bytes(2))  # no UDP checksum


def _replace(frame: bytes, at: int, part: bytes) -> bytes:
    """Return a frame with other bytes at one place, and the right checksum of its IP header."""
    changed = bytearray(frame)
    changed[at : at + len(part)], changed[24:26] = part, bytes(2)
    changed[24:26] = struct.pack("!H", -sum(struct.unpack_from("!10H", changed, 14)) % 0xFFFF)
    return bytes(changed)


def _count_arrivals(
    traffic: ComparedTraffic, send: Callable[[bytes], object], frame: bytes, plan: Plan = REMOTE_UDP
) -> int:
    """Send copies of a frame between the messages of cached flows; return how many are read."""
    traffic.warm_up()
    for _ in range(MESSAGES):
        send(frame)
        traffic.run(0.001)
    traffic.run(0.03)
    return traffic.cached.flows[plan].count_received(_FORGED, 0)


async def test_port_security(clusters: NetworkPair) -> None:
    clusters.warm_up()
    frame = _copy_datagram(clusters)[INNER_AT:]
    owner, other = (clusters.cached.taps[pod].socket.send for pod in "ab")
    mac = bytes.fromhex(clusters.cached.pods["b"].mac.replace(":", ""))
    assert _count_arrivals(clusters, owner, frame) == MESSAGES
    assert _count_arrivals(clusters, other, frame) == 0
    assert _count_arrivals(clusters, other, _replace(frame, 6, mac)) == 0
    assert _count_arrivals(clusters, owner, _replace(frame, 6, mac)) == 0


async def test_vxlan_of_strangers(pair: NetworkPair) -> None:
    pair.warm_up()
    datagram, lab = _copy_datagram(pair), pair.cached.lab
    with lab.switch.call(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)) as raw:
        raw.bind((lab.hosts[1].port, 0))
        assert _count_arrivals(pair, raw.send, datagram) == MESSAGES
        # the last bytes of the source and of the destination, and the receiver's part of the VNI
        for at in (29, 33, 46):
            forged = _replace(datagram, at, bytes([datagram[at] ^ 0x40]))
            assert _count_arrivals(pair, raw.send, forged) == 0, f"byte {at}"


async def test_forged_and_damaged_vxlan_over_ipv6(pair: NetworkPair) -> None:
    pair.warm_up()
    plan, lab = UDP6_OVER_6, pair.cached.lab
    flow = pair.cached.flows[plan]
    copy = next(each for each in pair.record(0.1) if flow.tag(0, 0) in each)
    copy = copy.replace(flow.tag(0, 0), flow.tag(_FORGED, 0))
    checksum_at = 14 + 40 + 6
    inner = Headers(copy).inner
    inner = inner[:checksum_at] + Headers(inner).compute_checksum() + inner[checksum_at + 2 :]
    copy = copy[: -len(inner)] + inner

    def flipped(at: int) -> bytes:
        """Return the datagram with a right checksum, unless a bit of that is the one to flip."""
        changed = bytearray(copy)
        changed[at] ^= 0x40
        changed[checksum_at : checksum_at + 2] = Headers(bytes(changed)).compute_checksum()
        changed[at] ^= 0x40 * (at == checksum_at)
        return bytes(changed)

    with lab.switch.call(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)) as raw:
        raw.bind((lab.hosts[2].port, 0))
        assert _count_arrivals(pair, raw.send, flipped(55), plan) == MESSAGES, "the source port"
        # source and destination, the checksum, and the receiver's part of the VNI
        for at in (30, 46, checksum_at, 66):
            assert _count_arrivals(pair, raw.send, flipped(at), plan) == 0, f"byte {at}"


async def test_ecn(pair: NetworkPair) -> None:
    plans = (REMOTE_UDP, UDP6_OVER_4, UDP4_OVER_6, UDP6_OVER_6)
    capable = [
        traffic_class(plan, end, value)
        for plan in plans
        for end, value in enumerate((_ECT_0, _ECT_1))
    ]
    with pair.changed(*capable), pair.changed(*map(congestion, Family)):
        outcome = pair.compare()
    pair.reopen(plans)
    assert not find_broken(outcome)
    for plan in plans:
        for direction, place, ecn in ((0, plan.server, 3), (1, plan.client, _ECT_1)):
            (seen,) = (each for each in outcome[plan, direction].headers if f"at {place}:" in each)
            assert f" ecn {ecn} " in seen, outcome[plan, direction]


async def test_extension_headers_take_the_ordinary_path(pair: NetworkPair) -> None:
    plans, padding = (TCP6_OVER_4, UDP6_OVER_6), bytes((0, 0, 1, 4, 0, 0, 0, 0))
    with pair.changed(
        *(SocketOption(plan, end, socket.IPV6_DSTOPTS, padding) for plan in plans for end in (0, 1))
    ):
        pair.cached.count_uncached()
        cached, plain = pair.observe()
        uncached = pair.cached.count_uncached()
    pair.reopen(plans)
    assert cached == plain
    for plan in plans:
        assert cached[plan, 0].count == cached[plan, 1].count == MESSAGES
        assert uncached["h1", plan.number] >= 2 * MESSAGES


async def test_each_flow_keeps_its_source_port(pair: NetworkPair) -> None:
    pair.warm_up()
    ports = defaultdict(set)
    for frame in pair.record(_PERIOD_S):
        if tag := read_tag(frame):
            ports[tag].add(Headers(frame).transport[:2])
    assert [len(each) for each in ports.values()] == [1] * 24
    assert len(set().union(*ports.values())) >= 12  # as many as flows


def _exchange_numbers(flow: Flow, fill_queue: Callable[[], object]) -> tuple[int, list[list[int]]]:
    """Send bursts of numbers in both directions; return how many, and what each end has read."""
    received: list[list[int]] = [[], []]
    sent, limit = 0, time.monotonic() + 2 * _PERIOD_S
    drain(flow.ends)
    while time.monotonic() < limit:
        fill_queue()
        for end, target in zip(flow.ends, flow.targets, strict=True):
            assert target is not None
            for number in range(sent, sent + _BURST):
                end.sendto(number.to_bytes(4, "big") * 150, target)
        sent += _BURST
        time.sleep(0.01)
        for end, numbers in zip(flow.ends, received, strict=True):
            with suppress(BlockingIOError):
                while True:
                    numbers.append(int.from_bytes(end.recv(4), "big"))
    return sent, received


async def test_udp_keeps_its_order(pair: NetworkPair) -> None:
    """A queue on the bridge delays what a host routes, so cached packets could overtake."""
    network, plan = pair.cached, MASQUERADED_UDP
    add = "tc qdisc add dev weave root tbf rate 20mbit burst 1600 limit 100000"
    with (
        pair.changed(PauseRouter("h2"), Command("h2", add, "tc qdisc del dev weave root")),
        network.hosts["h2"].call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as filler,
    ):
        network.count_uncached()
        sent, received = _exchange_numbers(
            network.flows[plan], lambda: filler.sendto(bytes(4000), (network.pods["c"].ipv4, 9))
        )
        uncached = network.count_uncached()
    for numbers in received:
        assert numbers == list(range(len(numbers)))
        assert len(numbers) >= sent - _BURST
    assert 0 < uncached["h2", plan.number] < sent


@pytest.mark.daily
@pytest.mark.parametrize("features", ["gro on", "gro on rx-gro-list on"])
async def test_a_damaged_payload_is_dropped(pair: NetworkPair, features: str) -> None:
    """GRO counts the outer checksum as verified, which says nothing about the inner one."""
    lab, undone = pair.cached.lab, features.replace(" on", " off")
    port = lab.hosts[1].port
    with (
        pair.changed(
            Command("h2", f"ethtool -K eth0 {features}", f"ethtool -K eth0 {undone}"),
            Command("switch", f"ethtool -K {port} tso off", f"ethtool -K {port} tso on"),
        ),
        lab.switch.call(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)) as raw,
    ):
        raw.bind((port, 0))
        datagram = _copy_datagram(pair)
        intact = _replace(datagram, INNER_AT + 40, Headers(datagram[INNER_AT:]).compute_checksum())
        assert _count_arrivals(pair, raw.send, intact) == MESSAGES
        assert _count_arrivals(pair, raw.send, intact[:-1] + b"!") == 0
