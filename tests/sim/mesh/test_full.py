"""Tests of nodes at their connection limit, and of new nodes that know only these."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import SimulatedMesh, SimulatedMeshHost, ip_of
from weftnet.mesh import events
from weftnet.mesh.connection.close_reason import POLICIES, ClosePolicy, CloseReason
from weftnet.mesh.dialer import UNREACHABLE_AFTER_S, Dialer
from weftnet.mesh.targets import INTERVAL_UNREACHED_S

pytestmark = pytest.mark.sim


def _knows(host: SimulatedMeshHost, *numbers: int) -> bool:
    routes = host.core.routes.frame_routes()
    return {int(name) & 0xFFFF for name in routes} == set(numbers)


def _whole(net: SimulatedMesh) -> bool:
    return all(_knows(host, *net.hosts) for host in net.alive())


def test_a_newcomer_is_redirected_to_other_peers() -> None:
    net = SimulatedMesh(1)
    full = net.add(1, conn_limit=1)
    net.add(2).connect(1)
    net.run(5)
    newcomer = net.add(3)
    newcomer.connect(1)
    assert net.run_until(lambda: _knows(newcomer, 1, 2, 3), 60) < 5
    assert full.neighbours() == [2]
    assert [event.limit for event in full.seen(events.LimitReached)] == [1]
    net.run(60)
    target = newcomer.core.dialer.targets[f"{ip_of(1)}:6783"]
    assert target.last_error == "closed by the peer: Connection limit reached (1)"
    assert len(full.seen(events.LimitReached)) == 1  # it is in the network by now


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_connection_is_evicted_when_all_peers_are_at_their_limit(seed: int) -> None:
    net = SimulatedMesh(seed)
    for number in range(1, 4):
        net.add(number, conn_limit=2).connect(*range(1, number))
    net.run(20)
    assert all(len(host.neighbours()) == 2 for host in net.alive())
    for number in range(4, 8):
        newcomer = net.add(number, conn_limit=2)
        newcomer.connect(*range(1, number))
        assert net.run_until(lambda: _whole(net), 120, every_s=0.1) < 60, f"{number} nodes"
        net.run(30)
        assert _whole(net)
        assert all(len(host.neighbours()) <= 2 for host in net.alive())


def _triangle_and_tail(net: SimulatedMesh, *, configured: bool) -> SimulatedMeshHost:
    """Connect 1, 2 and 3 to each other, and 4 to 2. Return 3, which is at its limit.

    With ``configured`` it has 4 as a configured peer, else it only discovers it. Its link to 2 is
    the one that is not in the spanning tree.
    """
    net.add(1, discovery=False)
    net.add(2, discovery=False).connect(1)
    full = net.add(3, conn_limit=2)
    full.connect(1, 2)
    net.run(5)
    net.add(4, discovery=False).connect(2)
    if configured:
        full.connect(4)
    net.run(30)
    assert full.neighbours() == [1, 2]
    assert _whole(net)
    return full


@pytest.mark.parametrize("configured", [False, True])
def test_a_full_node_discovers_no_targets(
    configured: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    net = SimulatedMesh(1)
    full = _triangle_and_tail(net, configured=configured)
    assert full.mesh.is_target(f"{ip_of(4)}:6783") is configured
    dials = full.dials
    monkeypatch.setattr(Dialer, "evaluate", lambda *_: pytest.fail("targets were evaluated"))
    net.run(600)
    assert full.dials == dials


@pytest.mark.parametrize("configured", [False, True])
def test_a_node_dials_again_when_it_is_below_its_limit(configured: bool) -> None:
    net = SimulatedMesh(1)
    full = _triangle_and_tail(net, configured=configured)
    net.run(600)
    net.stop(net.hosts[1])
    net.run(INTERVAL_UNREACHED_S + 1)
    assert full.neighbours() == [2, 4]


@pytest.mark.parametrize("configured", [False, True])
def test_a_full_node_heals_a_partition(configured: bool) -> None:
    net = SimulatedMesh(1)
    full = _triangle_and_tail(net, configured=configured)
    net.hosts[4].connect(replace=True)  # only the full node is left to dial
    net.part({1, 2, 3}, {4})
    net.run(600)
    assert _knows(full, 1, 2, 3)
    net.heal()
    assert net.run_until(lambda: _whole(net), 600, every_s=1) < 600
    assert len(full.neighbours()) == 2


def _with_room_next_to_a_full_peer(net: SimulatedMesh) -> SimulatedMeshHost:
    """Fill 1 by 2 and 3. Return 4, which is connected to 2 and has been refused by 1."""
    net.add(1, conn_limit=2, discovery=False)
    net.add(2, discovery=False).connect(1)
    net.add(3, discovery=False).connect(1)
    net.run(5)
    host = net.add(4, conn_limit=2, discovery=False)
    host.connect(2)
    net.run(5)
    host.connect(1)
    net.run(30)
    assert host.neighbours() == [2]
    return host


@pytest.mark.parametrize("notice", [True, False], ids=["Weftnet", "Weave Net"])
def test_a_full_peer_is_dialled_only_when_it_is_below_its_limit(
    notice: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(POLICIES, CloseReason.CONNECTION_LIMIT, ClosePolicy(notify=notice))
    net = SimulatedMesh(1)
    host = _with_room_next_to_a_full_peer(net)
    before = host.dials, host.core.peers.ourself.version
    net.run(2 * UNREACHABLE_AFTER_S)
    assert (host.dials, host.core.peers.ourself.version) == before
    assert host.mesh.unreachable_peers() == []
    net.stop(net.hosts[3])
    net.run(INTERVAL_UNREACHED_S + 3)
    assert host.neighbours() == [1, 2]


def test_a_full_peer_is_dialled_when_no_other_route_leads_to_it() -> None:
    net = SimulatedMesh(1)
    host = _with_room_next_to_a_full_peer(net)
    net.run(600)
    net.stop(net.hosts[2])
    net.run(INTERVAL_UNREACHED_S + 3)
    assert host.neighbours() == [1]


@pytest.mark.slow
def test_a_mesh_beyond_the_limit_becomes_idle() -> None:
    net = SimulatedMesh(1)
    for number in range(1, 9):
        net.add(number, conn_limit=5).connect(*range(1, number))
        net.run(10)
    net.run(120)
    assert _whole(net)
    assert any(len(host.neighbours()) < 5 for host in net.alive())
    dials = [host.dials for host in net.alive()]
    net.run(2 * UNREACHABLE_AFTER_S)
    assert [host.dials for host in net.alive()] == dials
    assert not any(host.mesh.unreachable_peers() for host in net.alive())


@pytest.mark.parametrize("discovery", [True, False])
def test_a_full_node_warns_only_of_peers_that_are_not_in_the_mesh(discovery: bool) -> None:
    net = SimulatedMesh(1)
    net.add(1, discovery=False)
    net.add(2, discovery=False).connect(1)
    net.hosts[1].connect(2)
    full = net.add(3, conn_limit=1, discovery=discovery)
    full.connect(1)
    net.run(5)
    full.connect(2, 9)
    net.run(2 * UNREACHABLE_AFTER_S)
    assert [each.text for each in full.mesh.unreachable_peers()] == [ip_of(9)]
    net.stop(net.hosts[2])
    net.run(UNREACHABLE_AFTER_S + 10)
    assert {each.text for each in full.mesh.unreachable_peers()} == {ip_of(2), ip_of(9)}
