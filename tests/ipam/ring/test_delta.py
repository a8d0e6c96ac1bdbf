"""Tests that lost, repeated or reordered deltas of the ring never give an address two owners."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from tests.ipam.cluster import InMemoryCluster, InMemoryIpamHost
from weftnet.ipam import wire
from weftnet.ipam.address import Range
from weftnet.ipam.events import Broadcast
from weftnet.ipam.ring.delta import Delta
from weftnet.ipam.ring.ring import Ring


def ring_of(host: InMemoryIpamHost) -> Ring:
    return host.core.context.state.ring


def seeded(count: int) -> InMemoryCluster:
    cluster = InMemoryCluster(count, "10.32.0.0/24")
    for host in cluster.hosts:
        host.ask("prime")
    cluster.pass_time(10)
    return cluster


def donate(donor: InMemoryIpamHost, to: InMemoryIpamHost, where: Range) -> list[bytes]:
    donor.core.on_unicast(to.name, wire.encode_space_request(where), donor.cluster.now)
    return [each.delta for each in donor.step() if isinstance(each, Broadcast)]


def shuffle_deltas(seed: int) -> None:
    rng, cluster = random.Random(seed), seeded(4)
    hosts, whole = cluster.hosts, cluster.universe.range
    sent: list[bytes] = []
    for _ in range(300):
        one, other = rng.sample(hosts, 2)
        if (chance := rng.random()) < 0.4 or not sent:
            start = rng.randrange(*whole)
            sent += donate(one, other, Range(start, start + rng.choice([1, 8, 200])))
        elif chance < 0.98:
            one.core.on_delta(other.name, rng.choice(sent), cluster.now, is_unicast=False)
        else:
            one.core.on_gossip(other.core.encode_state(), cluster.now)
        one.step()
        ring_of(one).check()
        owned = sorted(piece for host in hosts for piece in ring_of(host).owned(int(host.name)))
        assert all(low.end <= high.start for low, high in pairwise(owned)), "two owners"
    for _ in range(3):
        cluster.gossip()
    assert len({tuple(entry[:2] for entry in ring_of(host).entries) for host in hosts}) == 1


@pytest.mark.parametrize("seed", range(10))
def test_no_address_has_two_owners(seed: int) -> None:
    shuffle_deltas(seed)


def test_without_the_ends_an_address_would_have_two_owners(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Delta, "fits", lambda *_: True)
    with pytest.raises(AssertionError, match="two owners"):
        shuffle_deltas(0)


def test_after_a_gap_only_the_new_owner_requests_the_ring() -> None:
    cluster = seeded(3)
    donor, bystander, owner = cluster.hosts
    start = cluster.universe.range.start
    donate(donor, bystander, Range(start + 9, start + 10))
    (delta,) = donate(donor, owner, Range(start + 8, start + 9))
    cluster.messages.clear()
    for host in (bystander, owner):
        host.core.on_delta(donor.name, delta, cluster.now, is_unicast=False)
    assert not owner.owns(start + 8)
    cluster.settle()
    assert cluster.messages == [(3, 1, "unicast"), (1, 3, "unicast")]
    assert [owner.owns(start + each) for each in (8, 9)] == [True, False]
