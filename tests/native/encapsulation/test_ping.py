"""Tests of pings through the data paths of three routers in a line.

Ref: docs/protocol/echoes.md#pings.
"""

from __future__ import annotations

import pytest

from tests.native.world import DatapathHarness, datagram, name_of, record
from weftnet.base.names import PeerName
from weftnet.control.ping import frames

IDENT = b"12345"


def request(source: int, target: int, size: int = frames.SIZE_MIN) -> bytes:
    return frames.ping(IDENT, PeerName(name_of(source)), PeerName(name_of(target)), 0, size)


@pytest.fixture
def line() -> list[DatapathHarness]:
    return [
        DatapathHarness(us=0, neighbours=[1], unicast={1: 1, 2: 1}, stack_frag=True),
        DatapathHarness(us=1, stack_frag=True),
        DatapathHarness(us=2, neighbours=[1], unicast={0: 1, 1: 1}, stack_frag=True),
    ]


def exchange(line: list[DatapathHarness], size: int) -> frames.Reply:
    at, outcome = 0, line[0].capture(request(0, 2, size))
    while not outcome.frames:
        (sent,) = outcome.sent
        assert sent.df or len(sent.frame) < size
        at, outcome = sent.to, line[sent.to].receive(*outcome.datagrams)
    assert (at, outcome.sent) == (0, [])
    assert not any(each.fdb() for each in line)
    (reply,) = map(frames.decode, outcome.frames)
    assert reply.key == IDENT
    return reply


def test_each_hop_is_recorded_once(line):
    hops = exchange(line, 1438).hops
    ends = [(hop.source.octets[-1], hop.target.octets[-1]) for hop in hops]
    assert ends == [(0, 1), (1, 2), (2, 1), (1, 0)]
    assert {(hop.overlay, hop.encrypted) for hop in hops} == {("sleeve", False)}


@pytest.mark.parametrize(("sender", "receiver"), [(0, 1), (1, 2), (2, 1), (1, 0)])
def test_the_requester_learns_of_any_narrow_link(line, sender, receiver):
    line[sender].set_mtu(receiver, 1200, stack_frag=True)
    assert exchange(line, 1201).mtu == 1200
    assert exchange(line, 1200).mtu is None


def test_the_bridge_of_the_destination_limits_the_size(line):
    line[2].datapath.set_port_mtu(1300)
    assert exchange(line, 1301).mtu == 1300
    assert exchange(line, 1300).mtu is None


def test_one_peer_cannot_use_up_the_replies():
    world = DatapathHarness()

    def replies(peer: int, count: int) -> int:
        return len(world.receive(datagram(peer, *[record(peer, 0, request(peer, 0))] * count)).sent)

    assert sum(replies(1, 100) for _ in range(11)) == 1000
    assert (replies(2, 1), world.drops()) == (1, {"drop_ping": 100})
    world.now_s += 1
    assert replies(1, 1) == 1


def test_short_and_misdirected_pings_go_nowhere():
    world = DatapathHarness(broadcast={0: [1, 2], 1: [2]})
    bad = [request(1, 2), *(request(1, 0)[:length] for length in range(14, 314))]
    outcome = world.receive(datagram(1, *(record(1, 0, one) for one in bad)))
    assert (outcome.sent, outcome.frames, world.drops()) == ([], [], {"drop_ping": len(bad)})


@pytest.mark.parametrize("count", [20, 21, 255])
def test_a_full_list_of_hops_is_left_alone(count):
    ping = bytearray(request(1, 0, 1000))
    ping[41] = count
    (sent,) = DatapathHarness().receive(datagram(1, record(1, 0, bytes(ping)))).sent
    assert sent.frame[54:] == ping[54:]


def test_a_container_cannot_use_the_macs_of_an_error():
    assert DatapathHarness().capture(bytes(6) + frames.MAC + request(0, 1)[12:]).sent == []
