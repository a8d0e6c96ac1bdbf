"""Tests of nodes that find the mesh again although their configured targets are gone."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import SimulatedMesh, ip_of, name_of
from weftnet.mesh.interface import target_statuses

pytestmark = pytest.mark.sim


def _mesh(net: SimulatedMesh, count: int) -> None:
    """Connect all hosts through host 1, which then stops permanently."""
    for number in range(1, count + 1):
        host = net.add(number)
        if number > 1:
            host.connect(1)
    assert net.run_until(lambda: net.agree() and net.established(), 60) < 60
    net.stop(net.hosts[1])
    net.run(5)


def test_a_restarted_node_dials_its_stored_neighbours() -> None:
    net = SimulatedMesh(1)
    _mesh(net, 4)
    before = net.hosts[4].core.address_cache.addrs
    assert set(before) == {name_of(1), name_of(2), name_of(3)}
    again = net.add(4)
    again.core.address_cache.load(before)
    again.connect(1)
    assert net.run_until(lambda: again.neighbours() == [2, 3], 60) < 10
    assert list(again.core.dialer.unreached()) == [ip_of(1)]


def test_a_host_that_was_set_up_anew_for_another_network_stays_there() -> None:
    net = SimulatedMesh(2)
    _mesh(net, 3)
    before = net.hosts[3].core.address_cache.addrs
    net.add(5)
    moved = net.add(3, name=name_of(33))
    moved.connect(5)
    moved.core.address_cache.load(before)
    net.run(900)
    assert moved.neighbours() == [5]
    net.stop(net.hosts[5])
    net.run(900)
    assert moved.neighbours() == []


@pytest.mark.slow
@pytest.mark.parametrize("limit", [200, 2])
def test_partitions_rejoin_without_their_common_configured_peer(limit: int) -> None:
    net = SimulatedMesh(3)
    for number in range(1, 8):
        host = net.add(number, conn_limit=limit)
        if number > 1:
            host.connect(1)
    assert net.run_until(net.agree, 300) < 300
    net.run(30)
    net.stop(net.hosts[1])
    net.run(60)
    net.part({2, 3, 4}, {5, 6, 7})
    net.run(1800)
    assert net.agree(2, 3, 4)
    assert net.agree(5, 6, 7)
    net.heal()
    # if all peers are at their limit, each side has to give up a connection first
    most_s = 200 if limit > 7 else 1800
    assert net.run_until(net.agree, most_s, every_s=1) < most_s


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_discovered_addresses_are_cached(seed: int) -> None:
    net = SimulatedMesh(seed)
    for number in range(1, 8):
        host = net.add(number, conn_limit=2)
        if number > 1:
            host.connect(1)
    assert net.run_until(net.agree, 300) < 300
    net.run(60)  # an update that came too late for the dialer
    everybody = {name_of(number) for number in range(1, 8)}
    for host in net.alive():
        assert set(host.core.address_cache.addrs) | {host.name} == everybody


@pytest.mark.slow
def test_a_removed_peer_is_dialled_for_a_day_and_not_shown() -> None:
    net = SimulatedMesh(4)
    _mesh(net, 3)
    two = net.hosts[2]
    two.core.forget([ip_of(1)], net.now)
    two.sync()
    net.stop(net.hosts[3])
    net.add(4).connect(2)
    net.run(60)
    assert two.neighbours() == [4]
    assert target_statuses(two.core, net.now) == []
    before = two.dials
    net.run(3600)
    assert 30 < two.dials - before < 150
    net.run(24 * 3600)
    before = two.dials
    net.run(3600)
    assert two.dials == before
