"""Tests of the measures that keep a large mesh cheap and free of loops, on simulated routers."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from tests.sim.mesh.net import Items, SetChannel, SimulatedMesh, SimulatedMeshHost, name_of
from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.control.membership.mesh_links import MeshLinks
from weftnet.mesh import events
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S, GossipData
from weftnet.mesh.gossip.gossip_router import COPIES_MAX, ROUND_BYTES
from weftnet.mesh.topology import peers
from weftnet.mesh.topology.changes import PAUSE_FACTOR, PAUSE_MAX_S


def _net(*edges: tuple[int, int]) -> tuple[SimulatedMesh, dict[int, SetChannel]]:
    net, channels = SimulatedMesh(1), {}
    for number in sorted(set(itertools.chain(*edges))):
        channels[number] = SetChannel()
        net.add(number, discovery=False).core.gossip.register("items", channels[number])
    for one, other in edges:
        net.hosts[one].connect(other)
    net.run(10)
    assert net.agree()
    return net, channels


def _calculations(host: SimulatedMeshHost) -> int:
    return len(host.seen(events.RoutesChanged))


@pytest.mark.parametrize(("cpu_s", "pause_s"), [(0.5, 0.5 * PAUSE_FACTOR), (60, PAUSE_MAX_S)])
def test_routes_pause_while_gossip_goes_on(cpu_s: float, pause_s: float) -> None:
    net, channels = _net((1, 2), (2, 3))
    slow = net.hosts[2]
    slow.core.timeout_took(cpu_s, net.now)
    began, before = net.now, _calculations(slow)
    net.add(4, discovery=False).connect(2)
    net.run(0.05)
    net.hosts[1].core.gossip.broadcast("items", Items(frozenset("a")))
    net.hosts[1].sync()
    assert net.run_until(lambda: net.agree() and net.established(), 4, every_s=0.1) < 4
    assert channels[3].broadcasts == [(name_of(1), b"a")]
    assert slow.core.send_unicast("items", name_of(4), b"b", net.now)
    assert _calculations(slow) == before
    net.run_until(lambda: _calculations(slow) > before, 10, every_s=0.01)
    assert net.now - began == pytest.approx(pause_s, abs=0.02)
    assert slow.core.routes.frame_hop(name_of(4)) == name_of(4)


def test_other_work_causes_no_pause() -> None:
    net, _ = _net((1, 2))
    host = net.hosts[1]
    for cpu_s in (0.0, 1.0):  # only the first timeout has calculated routes
        host.core.timeout_took(cpu_s, net.now)
    before = _calculations(host)
    net.add(3, discovery=False).connect(1)
    net.run(0.2)
    assert _calculations(host) > before


def _circle(
    monkeypatch: pytest.MonkeyPatch, method: str, result: Any
) -> tuple[SimulatedMesh, SetChannel]:
    """Make routes lead from host 4 into the circle 1, 2, 3, as differing views may."""
    net, channels = _net((4, 1), (1, 2), (2, 3), (3, 1), (3, 5))
    for number, following in ((1, 2), (2, 3), (3, 1)):
        route = result(name_of(following))
        monkeypatch.setattr(net.hosts[number].core.routes, method, lambda _, route=route: route)
    return net, channels[2]


@pytest.mark.parametrize("source", [4, 1])
def test_a_broadcast_in_a_loop_ends(monkeypatch: pytest.MonkeyPatch, source: int) -> None:
    net, channel = _circle(monkeypatch, "gossip_broadcast", lambda name: frozenset([name]))
    net.hosts[source].core.gossip.broadcast("items", Items(frozenset("a")))
    net.hosts[source].sync()
    net.run(5)
    assert len(channel.broadcasts) == (COPIES_MAX if source == 4 else 1)


@pytest.mark.parametrize("source", [4, 1])
def test_a_unicast_in_a_loop_ends(monkeypatch: pytest.MonkeyPatch, source: int) -> None:
    net, _ = _circle(monkeypatch, "gossip_hop", lambda name: name)
    monkeypatch.setattr(net.hosts[4].core.routes, "gossip_hop", lambda _: name_of(1))
    before = net.messages
    assert net.hosts[source].core.send_unicast("items", name_of(9), b"x", net.now)
    net.hosts[source].sync()
    net.run(1)
    assert net.messages - before == (4 if source == 4 else 3)
    assert net.hosts[1].core.gossip.unicasts_lost == 1


def test_repeated_unicasts_all_arrive() -> None:
    net, channels = _net((1, 2), (2, 3), (3, 4))
    for _ in range(100):
        assert net.hosts[1].core.send_unicast("items", name_of(4), b"x", net.now)
    net.hosts[1].sync()
    net.run(1)
    assert len(channels[4].unicasts) == 100


class _Whole(SetChannel):
    """A state of ``length`` bytes that counts the copies which it receives."""

    def __init__(self, length: int) -> None:
        super().__init__()
        self.length = length
        self.received = 0

    def state_len(self) -> int:
        return self.length

    def next_digests(self, _neighbours: object) -> dict[PeerName, tuple[str, bytes]]:
        return {}

    def on_gossip(self, data: bytes, now: float) -> GossipData | None:
        self.received += 1
        return None


@pytest.mark.parametrize(
    ("length", "copies"), [(100, 4), (ROUND_BYTES // 2, 2), (2 * ROUND_BYTES, 0.5)]
)
def test_a_large_state_goes_to_fewer_neighbours(length: int, copies: float) -> None:
    net, _ = _net((1, 2), (1, 3), (1, 4), (1, 5))
    channels = {number: _Whole(length) for number in net.hosts}
    for number, channel in channels.items():
        net.hosts[number].core.gossip.register("whole", channel)
    channels[1].values = frozenset("a")
    net.run(100 * GOSSIP_INTERVAL_S)
    received = [channels[number].received for number in range(2, 6)]
    assert sum(received) == pytest.approx(100 * copies, abs=15)
    assert all(received)


def test_a_lost_short_id_is_replaced_once_a_legacy_peer_is_a_neighbour(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peers, "COMPETING_PEERS_MAX", 1)
    net = SimulatedMesh(1)
    for number in (1, 2):
        net.add(number, families=[Family.IPV4], short_id=7, discovery=False)
    loser = net.hosts[2]
    loser.connect(1)
    net.run(30)
    assert loser.core.peers.ourself.short_id == 7
    net.add(3, short_id=8, discovery=False).connect(2)
    net.run(30)
    assert loser.core.peers.ourself.short_id not in (7, 8)
    assert net.agree()


def test_the_router_learns_its_parent_in_each_tree() -> None:
    net, _ = _net((1, 2), (1, 3), (2, 4), (3, 4), (4, 5))
    host = net.hosts[4]
    links = MeshLinks(host.mesh, "")
    for event in host.added.values():
        links.added(event)
    snapshot = links.snapshot()
    found = {
        each.src[-1]: (each.parent[-1:], [hop[-1] for hop in each.via])
        for each in snapshot.broadcast
    }
    assert found == {
        1: (b"\2", [5]),
        2: (b"\2", [5]),
        3: (b"\3", [5]),
        4: (b"", [2, 3, 5]),
        5: (b"\5", [2, 3]),
    }
    assert links.snapshot().broadcast is snapshot.broadcast


def test_a_hub_sends_updates_to_all_its_leaves() -> None:
    net = SimulatedMesh(1)
    for number in range(1, 21):
        net.add(number, discovery=False).connect(*{1} - {number})
    assert net.run_until(lambda: net.agree() and net.established(), 10, every_s=0.5) < 10


@pytest.mark.parametrize("change", [{}, {"nick": "renamed"}, {"short_id": 77}])
def test_a_newer_record_makes_a_snapshot_only_if_it_matters(change: dict[str, Any]) -> None:
    net, _ = _net((1, 2))
    host, other = net.hosts[1], net.hosts[2].core.peers
    links = MeshLinks(host.mesh, "")
    before, graph = links.take_snapshot(), host.core.routes.frame_graph()
    for field, value in change.items():
        setattr(other.ourself, field, value)
    other.bump_version()
    host.core.peers.apply_update(other.encode([name_of(2)]))
    assert host.core.routes.recalculate()
    assert links.routes_changed() == bool(change)
    assert (links.take_snapshot() != before) == bool(change)
    assert host.core.routes.frame_graph() is graph
