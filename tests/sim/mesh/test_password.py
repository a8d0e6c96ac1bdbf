"""Tests of a new password that is set on one node after the other, without lost connections."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import Net

pytestmark = pytest.mark.sim

OLD, NEW = b"correct horse", b"battery staple"


def test_a_password_rotation_disconnects_no_peer() -> None:
    net = Net(1)
    for number in range(1, 5):
        net.add(number, password=OLD).connect(*range(1, number))
    assert net.run_until(net.agree, 60) < 60
    for old in (OLD, None):
        for number in range(1, 5):
            again = net.add(number, password=NEW, old_password=old)
            again.connect(*(other for other in range(1, 5) if other != number))
            assert net.run_until(lambda: net.agree() and net.established(), 60) < 10
            assert len(net.pairs()) == 6


def test_nodes_reconnect_soon_after_a_password_mismatch_is_fixed() -> None:
    net = Net(2)
    net.add(1, password=OLD)
    net.add(2, password=NEW).connect(1)
    net.run(3600)
    assert not net.hosts[2].neighbours()
    net.add(1, password=NEW)
    assert net.run_until(lambda: net.hosts[2].neighbours() == [1], 60) < 10
