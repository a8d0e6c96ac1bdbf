"""Tests of which changes of the host's routes replace a connection, with real mesh cores.

Ref: docs/protocol/mesh.md#changes-of-the-hosts-routes.
"""

from __future__ import annotations

import dataclasses

import pytest

from tests.sim.mesh.net import SimulatedMesh, ip_of
from weftnet.base.ip import Family
from weftnet.control.membership.own_routes import OwnRoutes
from weftnet.linux.routes import Path
from weftnet.mesh import events
from weftnet.mesh.connection.close_reason import CloseReason

#: The simulation's connections have no source address, so this one stands for it.
OLD, NEW = "192.0.2.1", "198.51.100.1"
FIRST, SECOND = Path(OLD, 2), Path(NEW, 3)
#: The paths by source; "" is for the kernel's choice.
CHANGES = {
    "same source": {"": Path(OLD, 3), OLD: Path(OLD, 3)},
    "no route": {},
    "second uplink": {"": SECOND, OLD: Path(OLD, 3)},
    "second gateway": {"": Path(NEW, 2, gateway=b"next"), OLD: Path(OLD, 2, gateway=b"next")},
    "address gone": {"": SECOND},
    "rule by source": {"": SECOND, OLD: FIRST},
}


class SimulatedPair(SimulatedMesh):
    """Host 2 has dialled host 1. The routes of ``mover`` are :attr:`paths`."""

    def __init__(self, mover: int, seed: int = 1, **other: object) -> None:
        super().__init__(seed)
        self.paths = {"": FIRST, OLD: FIRST}
        self.host = self.add(mover, families=[Family.IPV4], password=b"secret")
        self.other = self.add(
            3 - mover, **({"families": [Family.IPV4]} | other), password=b"secret"
        )
        self.routes = OwnRoutes(self.host.mesh, lambda _, source: self.paths.get(source))
        self.host.on_event = self.handle
        self.hosts[2].connect(1)
        self.run(5)

    def handle(self, event: events.Event) -> None:
        if isinstance(event, events.ConnectionAdded):
            event = dataclasses.replace(event, source=OLD)
        self.later(0, self.routes.handle_mesh_event, event)

    def change(self, name: str) -> None:
        self.paths = CHANGES[name]
        self.routes.check()
        self.run(0.1)

    def ends(self) -> list[CloseReason]:
        gone = (each for host in self.alive() for each in host.seen(events.ConnectionGone))
        return [each.closure.reason for each in gone]


@pytest.mark.parametrize("mover", [1, 2], ids=["acceptor", "dialer"])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("with_outage", [False, True])
def test_a_connection_is_replaced_once_if_its_source_is_outdated(
    mover: int, change: str, with_outage: bool
) -> None:
    net = SimulatedPair(mover)
    if with_outage:  # as when DHCP removes one address before it adds the next
        net.change("no route")
    net.change(change)
    net.change(change)
    stays = change in ("same source", "no route") or (mover, change) == (1, "rule by source")
    assert net.ends() == ([] if stays else [CloseReason.SUPERSEDED] * 2)
    assert net.established()
    assert net.host.mesh.terminations == 0


@pytest.mark.parametrize("order", ["silence first", "change first", "no change"])
def test_an_acceptor_leaves_an_address_with_its_own_route_when_the_link_is_silent(order) -> None:
    net = SimulatedPair(1)
    (conn,) = net.host.added
    if order == "change first":
        net.change("rule by source")
    net.host.mesh.overlay_silent(conn, silent=True)
    net.run(1)
    if order == "silence first":
        net.change("rule by source")
    assert (conn in net.host.added) == (order == "no change")


def test_the_connection_stays_if_the_dialer_is_behind_nat() -> None:
    net = SimulatedPair(1)
    net.undialable = {2}
    net.change("second uplink")
    net.run(30)
    assert (net.ends(), net.host.dials, net.host.mesh.targets()) == ([], 1, [])


def test_an_acceptor_without_its_address_dials_again_from_each_new_one() -> None:
    net = SimulatedPair(1)
    net.undialable = {2}
    net.change("address gone")
    net.undialable = set()
    net.paths = {"": Path("203.0.113.1", 4)}
    net.routes.check()
    net.run(0.1)
    assert net.ends() == [CloseReason.SUPERSEDED] * 2


def test_weave_net_is_not_dialled_a_second_time() -> None:
    net = SimulatedPair(2, families=())
    net.change("second uplink")
    assert net.host.dials == 1


@pytest.mark.parametrize("seed", range(8))
def test_both_ends_may_move_at_once(seed: int) -> None:
    net = SimulatedPair(1, seed)
    for host in net.alive():
        host.mesh.move(*host.added)
    net.run(0.1)
    assert net.established()
    assert (net.host.neighbours(), list(net.pairs().values())) == ([2], [1])


@pytest.mark.parametrize("seed", range(8))
def test_a_dialer_that_has_lost_its_connection_need_not_wait_for_a_probe(seed: int) -> None:
    net = SimulatedPair(2, seed)
    net.reset(net.host, 1)
    net.run_until(lambda: bool(net.host.added), 10)
    net.run(0.1)
    assert net.other.seen(events.AwaitAck) == []
    assert net.established()


def test_a_target_without_a_route_is_dialled_when_it_gets_one() -> None:
    net = SimulatedPair(2)
    net.undialable = {net.add(3, password=b"secret").number}
    net.host.connect(3)
    net.run(0.1)
    dial = net.host.seen(events.Dial)[-1]
    assert dial.addr.startswith(ip_of(3))
    net.host.core.dial_failed(dial.conn, "network is unreachable", net.now)
    net.undialable = set()
    net.change("no route")
    assert net.host.neighbours() == [1]
    net.change("same source")
    assert net.host.neighbours() == [1, 3]
