"""Tests of both ends of a direct path, on a simulated underlay.

Ref: docs/protocol/paths.md.
"""

from __future__ import annotations

import heapq
import itertools
import random

import pytest

from weftnet.contract.ipc import PathCandidate
from weftnet.native.paths import Use
from weftnet.router.direct_paths.path import (
    CANDIDATES_MAX,
    FRAME_LEN,
    IDLE_S,
    PUNCH_TTL,
    Kind,
    Message,
    Path,
    State,
)
from weftnet.router.direct_paths.paths import Failures

PORT = 6783
PRIVATE, PUBLIC = ("192.168.0.1", "192.168.0.2"), ("11.0.0.1", "11.0.0.2")
OVERHEAD = 62
TICK_S = 0.01


class SimulatedPathEnds:
    """An offerer (0) and an answerer (1), with a delay for each network that joins them."""

    def __init__(self, delays, *, mtu=1500, loss=0.0, seed=1):
        self.delays, self.mtu, self.loss = dict(delays), mtu, loss
        self.now = 0.0
        self.sent = []
        self.blocked = set()
        self._random = random.Random(seed)
        self._order = itertools.count()
        self._flying = []
        self.ends = [
            Path(
                [PathCandidate(ips[1 - end], PORT, ips is PRIVATE) for ips in (PUBLIC, PRIVATE)],
                lambda _: (1500, OVERHEAD),
                self.now,
                outbound=not end,
            )
            for end in (0, 1)
        ]

    def run(self, seconds, use=None):
        for tick in range(round(seconds / TICK_S)):
            self.now += TICK_S
            while self._flying and self._flying[0][0] <= self.now:
                _, _, end, message, source = heapq.heappop(self._flying)
                self.ends[end].receive(message, source, self.now)
            for end, path in enumerate(self.ends):
                if use is not None and tick % 50 == 0 and path.status.usable:
                    path.used(use, self.now)
                if path.state is not State.CLOSED and path.deadline <= self.now:
                    path.timeout(self.now)
                for each in path.take_messages():
                    self._send(end, each)
            self._check_frames_are_accepted()

    def _send(self, end, outgoing):
        self.sent.append((self.now, end, outgoing))
        ips = PRIVATE if outgoing.to[0] in PRIVATE else PUBLIC
        fits = outgoing.message.length - 14 + OVERHEAD <= self.mtu
        ends_early = ips is PUBLIC and outgoing.ttl
        is_lost = ends_early or end in self.blocked or self._random.random() < self.loss
        if ips in self.delays and fits and not is_lost:
            arrival = (1 - end, outgoing.message, (ips[end], PORT))
            heapq.heappush(self._flying, (self.now + self.delays[ips], next(self._order), *arrival))

    def _check_frames_are_accepted(self):
        for path, other in (self.ends, self.ends[::-1]):
            if path.status.usable and other.state is not State.CLOSED:
                assert other.remote[0], "frames would be sent before the other end accepts them"

    @property
    def remotes(self):
        return [each.remote[0] if each.status.usable else None for each in self.ends]

    def count(self, kind, since):
        return sum(at > since and each.message.kind == kind for at, _, each in self.sent)


def test_the_private_address_wins_although_it_is_slower():
    wire = SimulatedPathEnds({PRIVATE: 0.08, PUBLIC: 0.01})
    wire.run(1.5)
    assert wire.remotes == [PRIVATE[1], PRIVATE[0]]
    assert not any(each.is_translated for each in wire.ends)


def test_the_public_address_serves_if_no_other_responds():
    wire = SimulatedPathEnds({PUBLIC: 0.05})
    wire.run(1.0)
    assert wire.remotes == [PUBLIC[1], PUBLIC[0]]
    assert [each.status.mtu for each in wire.ends] == [1500 - OVERHEAD] * 2
    assert all(each.is_translated for each in wire.ends)


def test_no_datagram_reaches_a_nat_before_its_host_has_sent_one():
    wire = SimulatedPathEnds({})
    wire.run(2.0)
    for end, least_s in ((0, 0.05), (1, 1.0)):
        ttls = [(at, each.ttl) for at, sender, each in wire.sent if sender == end]
        assert ttls[0][1] == PUNCH_TTL
        assert least_s <= min(at for at, ttl in ttls if not ttl) < least_s + 0.1


def test_it_fails_without_a_response():
    wire = SimulatedPathEnds({})
    wire.run(5.1)
    assert [each.state for each in wire.ends] == [State.CLOSED] * 2
    assert "no address of the peer responds" in wire.ends[0].failure


@pytest.mark.parametrize("seed", range(10))
def test_it_opens_despite_loss(seed):
    wire = SimulatedPathEnds({PUBLIC: 0.02}, loss=0.15, seed=seed)
    wire.run(4.0)
    assert wire.remotes == [PUBLIC[1], PUBLIC[0]]


def test_frames_wait_for_the_mtu_of_a_black_hole():
    wire = SimulatedPathEnds({PRIVATE: 0.0}, mtu=1300)
    while None in wire.remotes:
        wire.run(TICK_S)
        assert wire.now < 15
        assert all(each.status.mtu == 1300 - OVERHEAD for each in wire.ends if each.status.usable)


@pytest.mark.parametrize("blocked", [{0}, {1}, {0, 1}])
@pytest.mark.parametrize("after_s", [1.0, 1.3, 1.9])
def test_silence_falls_back_within_3_s_and_recovers(blocked, after_s):
    wire, one_way = SimulatedPathEnds({PUBLIC: 0.02}), Use(sent=True, received=False)
    wire.run(after_s, one_way)
    wire.blocked = blocked
    wire.run(3.0, one_way)
    assert wire.remotes == [None, None]
    wire.blocked = set()
    wire.run(1.0)
    assert wire.remotes == [PUBLIC[1], PUBLIC[0]]


def test_a_lost_private_network_leaves_the_public_one():
    wire = SimulatedPathEnds({PRIVATE: 0.01, PUBLIC: 0.01})
    wire.run(1.0)
    del wire.delays[PRIVATE]
    wire.run(4.0, Use(sent=True, received=False))
    assert wire.remotes == [PUBLIC[1], PUBLIC[0]]


def test_a_busy_path_costs_few_messages_and_an_idle_one_closes():
    wire = SimulatedPathEnds({PUBLIC: 0.02})
    wire.run(2.0)
    wire.run(60.0, Use(sent=True, received=True))
    assert wire.count(Kind.REQUEST, 2.0) <= 2 * 6
    assert wire.count(Kind.MTU_TEST, 2.0) == 0
    wire.run(15.0, Use(sent=True, received=True, large=True))
    assert wire.count(Kind.MTU_TEST, 62.0) > 0
    wire.run(IDLE_S - 1)
    assert None not in wire.remotes
    wire.run(2.0)
    assert [(each.state, each.failure) for each in wire.ends] == [(State.CLOSED, "")] * 2


def test_any_messages_leave_it_bounded():
    path, chance = SimulatedPathEnds({}).ends[0], random.Random(1)
    for number in range(5000):
        message = Message.of_body(chance.getrandbits(32) & 0x07FFFFFF, chance.choice((26, 1400)))
        if message.kind != Kind.CLOSE:
            path.receive(message, (f"11.0.1.{chance.randrange(200)}", PORT), number / 100)
        path.timeout(number / 100)
        assert len(path.take_messages()) <= CANDIDATES_MAX + 8


def test_the_form_of_a_message():
    frame = Message(Kind.RESPONSE, 3, 0x0102).encode(0x1122334455667788)
    assert frame.hex() == "00" * 14 + "1122334455667788" + "02030102"
    assert Message.of_body(int.from_bytes(frame[22:]), FRAME_LEN) == (2, 3, 0x0102, 26)


def test_attempts_become_rare_and_failures_are_forgotten():
    failures = Failures()
    pauses = [failures.add(b"a", "why", 0.0) for _ in range(8)]
    assert pauses == [5, 10, 20, 40, 80, 160, 300, 300]
    assert (failures.reasons(400.0), failures.reasons(500.0)) == ({b"a": "why"}, {})


def test_the_only_route_outlasts_idleness_and_an_outage_but_not_its_peer():
    wire = SimulatedPathEnds({PUBLIC: 0.01})
    wire.run(2.0)
    for each in wire.ends:
        each.is_only_route = True
    wire.run(IDLE_S + 20)
    wire.blocked = {0, 1}
    wire.run(40.0)
    assert wire.remotes == [None, None]
    wire.blocked = set()
    wire.run(2.0)
    assert wire.remotes == [PUBLIC[1], PUBLIC[0]]
    wire.blocked = {0, 1}
    wire.run(80.0)
    assert [each.state for each in wire.ends] == [State.CLOSED] * 2
