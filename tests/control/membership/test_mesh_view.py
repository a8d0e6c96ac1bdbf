"""Tests that the status records of peers are cached until they change."""

from __future__ import annotations

from collections import Counter

from tests.sim.mesh.net import SimulatedMesh, name_of
from weftnet.contract.status import PeerRecord
from weftnet.control.membership.mesh_view import PeerViews, membership


def test_records_are_cached_until_they_change() -> None:
    net = SimulatedMesh(1)
    views = PeerViews()
    first = net.add(1)

    def poll() -> tuple[PeerRecord, ...]:
        found = views.of(first.mesh)
        assert found == PeerViews().of(first.mesh)
        links = (link for peer in found for link in peer.connections)
        states = Counter("established" if link.established else "pending" for link in links)
        assert membership(first.mesh, views).peer_connections == states
        return found

    assert [each.peer for each in poll()] == [name_of(1)]
    for number in range(2, 6):
        net.add(number).connect(1)
        for _ in range(20):
            net.run(0.1)
            poll()
    before = poll()
    assert [len(peer.connections) for peer in before] == [4] * 5
    assert [link.nick for link in before[0].connections] == [peer.nick for peer in before[1:]]
    net.run(1)
    kept = zip(before, poll(), strict=True)
    assert all(old.connections is new.connections for old, new in kept)
    net.stop(net.hosts[5])
    net.run(120)
    assert [len(peer.connections) for peer in poll()] == [3] * 4
