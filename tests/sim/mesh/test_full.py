"""Tests of nodes at their connection limit, and of new nodes that know only these."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import Host, Net, ip_of
from weftnet.mesh import events
from weftnet.mesh.dialer import INTERVAL_UNREACHED_S, Dialer

pytestmark = pytest.mark.sim


def _knows(host: Host, *numbers: int) -> bool:
    routes = host.core.routes.frame_routes()
    return {int(name) & 0xFFFF for name in routes} == set(numbers)


def _whole(net: Net) -> bool:
    return all(_knows(host, *net.hosts) for host in net.alive())


def test_a_newcomer_is_redirected_to_other_peers() -> None:
    net = Net(1)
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


@pytest.mark.parametrize("seed", range(10))
def test_a_connection_is_evicted_when_all_peers_are_at_their_limit(seed: int) -> None:
    net = Net(seed)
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


def _triangle_and_tail(net: Net, *, direct: bool) -> Host:
    """Connect 1, 2 and 3 to each other, and 4 to 2. Return 3, which is at its limit.

    With ``direct`` it has 4 as a direct peer, else it only discovers it. Its link to 2 is the one
    that is not in the spanning tree.
    """
    net.add(1, discovery=False)
    net.add(2, discovery=False).connect(1)
    full = net.add(3, conn_limit=2)
    full.connect(1, 2)
    net.run(5)
    net.add(4, discovery=False).connect(2)
    if direct:
        full.connect(4)
    net.run(30)
    assert full.neighbours() == [1, 2]
    assert _whole(net)
    return full


@pytest.mark.parametrize("direct", [False, True])
def test_a_full_node_looks_for_no_targets(direct: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    net = Net(1)
    full = _triangle_and_tail(net, direct=direct)
    assert full.mesh.is_target(f"{ip_of(4)}:6783") is direct
    dials = full.dials
    monkeypatch.setattr(Dialer, "evaluate", lambda *_: pytest.fail("targets were evaluated"))
    net.run(600)
    assert full.dials == dials


@pytest.mark.parametrize("direct", [False, True])
def test_a_node_dials_again_when_it_has_room(direct: bool) -> None:
    net = Net(1)
    full = _triangle_and_tail(net, direct=direct)
    net.run(600)
    net.stop(net.hosts[1])
    net.run(INTERVAL_UNREACHED_S + 1)
    assert full.neighbours() == [2, 4]


@pytest.mark.parametrize("direct", [False, True])
def test_a_full_node_heals_a_partition(direct: bool) -> None:
    net = Net(1)
    full = _triangle_and_tail(net, direct=direct)
    net.hosts[4].connect(replace=True)  # only the full node is left to dial
    net.part({1, 2, 3}, {4})
    net.run(600)
    assert _knows(full, 1, 2, 3)
    net.heal()
    assert net.run_until(lambda: _whole(net), 600, every_s=1) < 600
    assert len(full.neighbours()) == 2
