"""Tests of a new password that is set on one node after the other, without lost connections."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import SimulatedMesh
from weftnet.contract.features import Feature

pytestmark = pytest.mark.sim

OLD, NEW = b"correct horse", b"battery staple"


def test_a_password_rotation_disconnects_no_peer() -> None:
    net = SimulatedMesh(1)
    for number in range(1, 5):
        net.add(number, password=OLD).connect(*range(1, number))
    assert net.run_until(net.agree, 60) < 60
    for old in (OLD, None):
        for number in range(1, 5):
            again = net.add(number, password=NEW, old_password=old)
            again.connect(*(other for other in range(1, 5) if other != number))
            assert net.run_until(lambda: net.agree() and net.established(), 60) < 10
            assert len(net.pairs()) == 6


@pytest.mark.slow
def test_nodes_reconnect_soon_after_a_password_mismatch_is_fixed() -> None:
    net = SimulatedMesh(2)
    net.add(1, password=OLD)
    net.add(2, password=NEW).connect(1)
    net.run(3600)
    assert not net.hosts[2].neighbours()
    net.add(1, password=NEW)
    assert net.run_until(lambda: net.hosts[2].neighbours() == [1], 60) < 10


@pytest.mark.parametrize("proves", [True, False], ids=["Weftnet", "Weave Net"])
def test_running_nodes_change_the_password_and_evict_the_one_without_it(proves: bool) -> None:
    net, features = SimulatedMesh(3), ((Feature.KEY_RENEWAL, "true"),)
    for number in (1, 2, 3):
        net.add(number, password=OLD, features=features).connect(*range(1, number))
    net.add(4, password=NEW, old_password=OLD, features=features * proves).connect(1)
    net.run(60)
    first, second = (net.hosts[number] for number in (1, 2))
    before = set(first.core.connections())
    for old in (OLD, None):
        for host in (first, second):
            host.mesh.change_passwords(NEW, old)
            net.run(20)
        behind = sum(each.has_old_password for each in first.mesh.connections())
        assert behind == ((1 if proves else 2) if old else 0)
    assert (first.neighbours(), second.neighbours()) == ([2, 4], [1, 4])
    assert len(before.intersection(first.core.connections())) == (2 if proves else 1)
