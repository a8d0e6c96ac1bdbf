"""Tests of peers that return while their old connection still exists, and of equal names."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import SimulatedMesh, ip_of, name_of
from weftnet.mesh import events

pytestmark = pytest.mark.sim


@pytest.mark.parametrize("seed", range(4))
def test_a_peer_that_lost_its_connection_is_admitted_at_once(seed: int) -> None:
    net = SimulatedMesh(seed)
    centre, site = net.add(1), net.add(2)
    site.connect(1)
    net.run(100)
    for _ in range(8):
        dials = site.dials
        net.reset(site, 1)
        back = net.run_until(
            lambda: bool(site.added) and site.added.keys() <= site.links.keys() and net.agree(), 60
        )
        assert back < 15
        assert site.dials == dials + 1
        assert centre.neighbours() == [2]
        net.run(5)


def test_a_host_that_lost_power_is_admitted_at_once() -> None:
    net = SimulatedMesh(5)
    centre = net.add(1)
    net.add(2).connect(1)
    net.run(100)
    for _ in range(8):
        again = net.add(2, unnoticed=True)
        again.connect(1)
        assert net.run_until(lambda: net.established() and net.agree(), 60) < 10
        assert again.dials == 1
        net.run(5)
    assert not centre.seen(events.DuplicateNameSeen)


@pytest.mark.parametrize("seed", range(4))
def test_a_router_with_a_duplicate_name_does_not_replace_the_connection(seed: int) -> None:
    net = SimulatedMesh(seed)
    centre, site = net.add(1), net.add(2)
    site.connect(1)
    net.run(10)
    (conn,) = centre.added
    clone = net.add(3, name=name_of(2))
    clone.connect(1)
    net.run(900)
    assert list(centre.added) == [conn]
    (seen, *_) = centre.seen(events.DuplicateNameSeen)
    assert (seen.peer, seen.addrs[0]) == (name_of(2), centre.added[conn].addr)
    # the clone learns of the collision, and who reports it
    (reported, *_) = clone.seen(events.NameCollision)
    assert reported.addr == centre.added[conn].addr
    assert reported.refused_by == f"{ip_of(1)}:6783"
    # when the first one has gone for good the name is free
    net.stop(site)
    assert net.run_until(lambda: centre.neighbours() == [2] and bool(clone.added), 600) < 600


def test_two_addresses_of_one_peer_leave_its_connection_alone() -> None:
    net = SimulatedMesh(6)
    centre, site = net.add(1), net.add(2)
    net.by_ip[ip_of(9)] = centre
    site.connect(1)
    net.run(10)
    site.connect(9)
    net.run(600)
    assert len(site.seen(events.ConnectionAdded)) <= 8
    assert net.pairs() == {frozenset({1, 2}): 1}


@pytest.mark.parametrize("after_s", [0.0, 1.0], ids=["before the dial", "during the probe"])
def test_the_last_bytes_of_a_dead_process_are_no_second_router(after_s: float) -> None:
    net = SimulatedMesh()
    one, dead = net.add(1), net.add(2)
    dead.connect(1)
    net.run(10)
    (theirs,), (ours,) = dead.links, one.links
    dead.core.send_unicast("last", one.name, b"words", net.now)
    last = dead.core.bytes_to_send(theirs, net.now)
    again = net.add(2, unnoticed=True)
    again.connect(1)
    net.run(after_s)
    one.core.receive(ours, last, net.now)
    one.sync()
    net.run(8)
    assert not one.seen(events.DuplicateNameSeen)
    assert not again.seen(events.NameCollision)
    assert net.agree()
