"""Tests of targets given by host name: changing, several or missing addresses."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import SimulatedMesh
from weftnet.mesh import events

pytestmark = pytest.mark.sim


def test_a_peer_that_moved_is_found_by_its_name() -> None:
    net = SimulatedMesh(1)
    net.names["hub"] = (1,)
    hub, spoke = net.add(1), net.add(2)
    spoke.connect_to("hub")
    net.run(10)
    assert spoke.neighbours() == [1]
    net.stop(hub)
    net.run(300)
    # the same router at another address
    net.names["hub"] = (9,)
    net.add(9, name=hub.name)
    assert net.run_until(lambda: bool(spoke.neighbours()), 60) < 12
    dials = spoke.dials
    net.run(300)
    assert spoke.dials == dials
    assert not [target for target in spoke.core.dialer.targets.values() if target.last_error]


@pytest.mark.parametrize("living", [1, 2, 3])
def test_every_address_of_a_name_counts(living: int) -> None:
    net = SimulatedMesh(2)
    net.names["hub"] = (1, 2, 3)
    net.add(living)
    spoke = net.add(9)
    spoke.connect_to("hub")
    assert net.run_until(lambda: spoke.neighbours() == [living], 60) < 1
    net.run(60)
    assert spoke.dials == 3  # the others are left alone from then on


def test_an_unresolved_name_is_looked_up_again() -> None:
    net = SimulatedMesh(3)
    hub, spoke = net.add(1), net.add(2)
    spoke.connect_to("hub")
    net.run(120)
    assert 10 < len(spoke.seen(events.LookUp)) < 30
    net.names["hub"] = (2,)  # it leads to ourselves at first
    net.run(20)
    assert not spoke.neighbours()
    net.names["hub"] = (1,)
    assert net.run_until(lambda: spoke.neighbours() == [1], 60) < 10
    net.run(1)
    assert hub.neighbours() == [2]
    looked_up = len(spoke.seen(events.LookUp))
    net.run(600)
    assert len(spoke.seen(events.LookUp)) == looked_up


def test_a_name_that_was_forgotten_is_not_looked_up() -> None:
    net = SimulatedMesh(4)
    spoke = net.add(1)
    spoke.connect_to("hub")
    net.run(20)
    spoke.core.forget(["hub"], net.now)
    spoke.sync()
    net.run(10)
    looked_up = len(spoke.seen(events.LookUp))
    net.run(60)
    assert len(spoke.seen(events.LookUp)) == looked_up
