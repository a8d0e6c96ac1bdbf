"""Tests of which node seeds the IPAM ring, and when, so that a second ring never arises."""

from __future__ import annotations

import random

import pytest

from tests.ipam.cluster import InMemoryCluster, text_of
from tests.ipam.memory_store import MemoryStore
from tests.sim.ipam.net import SimulatedIpamNet
from tests.sim.ipam.node import name_of
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.claim import Claim
from weftnet.ipam.options import AllocatorOptions
from weftnet.ipam.store import Allocation, StoredIpam

FOUND = Allocation(0x0A200005, 24, "c", True)


def _alone(in_use: tuple[Allocation, ...] = ()) -> Allocator:
    made = AllocatorOptions(name_of(1), "host1", 7, Cidr.parse("10.32.0.0/24"))
    allocator = Allocator(made, 1000.0, random.Random(1))
    allocator.restore(StoredIpam(), in_use, 1000.0)
    return allocator


def _settle(allocator: Allocator, now: float) -> None:
    while (deadline := allocator.next_deadline()) is not None and deadline <= now:
        allocator.timeout(deadline)
    if allocator.take_change() is not None:
        allocator.committed()
    allocator.take_events()


def _has_ring(allocator: Allocator) -> bool:
    return bool(allocator.status().entries)


@pytest.mark.parametrize("in_use", [(), (FOUND,)], ids=["new", "lived"])
def test_no_seeding_before_the_targets_are_known(in_use: tuple[Allocation, ...]) -> None:
    allocator = _alone(in_use)
    allocator.submit(Allocate("d", allocator.options.universe), 1001.0)
    _settle(allocator, 1020.0)
    allocator.set_topology([], 1021.0)
    _settle(allocator, 2000.0)
    assert not _has_ring(allocator)
    allocator.set_targets(2, 2001.0)
    _settle(allocator, 2100.0)
    assert not _has_ring(allocator)
    assert allocator.status().text.startswith("awaiting consensus (quorum: 2, known: 1)")


def test_new_node_without_targets_seeds_alone() -> None:
    allocator = _alone()
    allocator.submit(Allocate("d", allocator.options.universe), 1001.0)
    _settle(allocator, 1001.0)
    allocator.set_targets(0, 1002.0)
    _settle(allocator, 1002.0)
    assert _has_ring(allocator)


def test_node_with_addresses_in_use_waits_for_peers() -> None:
    allocator = _alone((FOUND,))
    allocator.set_targets(0, 1001.0)
    _settle(allocator, 1029.0)
    assert not _has_ring(allocator)
    _settle(allocator, 1031.0)
    assert _has_ring(allocator)
    assert not allocator.context.state.unconfirmed


def test_node_with_addresses_in_use_seeds_with_a_new_peer() -> None:
    net = SimulatedIpamNet(1)
    one, two = net.add(1, 2)
    one.promised["c"] = 0x0A200005
    one.start()
    one.core.set_targets(0, net.now)
    net.run(5.0)
    assert not one.has_ring
    two.start()
    two.allocate("d")
    net.run(40.0)
    assert net.converged()
    assert {share.peer for share in one.core.status().shares} == {one.name, two.name}


def test_addresses_of_the_bridge_yield_to_the_store() -> None:
    allocator = _alone()
    allocator.set_targets(0, 1000.0)
    allocator.submit(Claim("c", Cidr.parse("10.32.0.5/24")), 1000.0)
    store = MemoryStore()
    change = allocator.take_change()
    assert change is not None
    store.commit(change)
    again = Allocator(allocator.options, 1000.0, random.Random(1))
    ours = [Allocation(0x0A200000 + last, 24, "weave:expose", False) for last in (5, 6)]
    again.restore(store.load(), (), 1000.0, ours)
    owned = again.context.state.allocations.by_ident()
    assert [(ident, *map(str, held)) for ident, held in owned] == [
        ("c", "10.32.0.5/24"),
        ("weave:expose", "10.32.0.6/24"),
    ]


def test_clone_allocates_nothing_while_it_is_refused() -> None:
    """A clone has another host's name, and so believes that it owns the same space."""
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    assert one.allocate("a") == "10.32.0.1/26"
    one.core.set_duplicate_name(cluster.now, exists=True)
    assert one.allocate("b") == ""
    request = one.last()
    (waiting,) = one.core.status().waiting
    assert "--name" in waiting.cause
    assert one.allocate("a") == "10.32.0.1/26"  # existing allocations stay
    asked = wire.encode_space_request(cluster.universe.range)
    one.core.on_unicast(two.name, asked, cluster.now)
    cluster.settle()
    assert one.core.context.state.ring.owner(0x0A200002) == int(one.name)
    one.core.set_duplicate_name(cluster.now, exists=False)
    cluster.settle()
    assert text_of(request) == "10.32.0.2/26"
