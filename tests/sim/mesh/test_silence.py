"""Tests that frames and gossip are routed around silent links and hung relays.

Ref: docs/protocol/echoes.md.
"""

from __future__ import annotations

from itertools import permutations

import pytest

from tests.sim.mesh import thin
from tests.sim.mesh.net import Items, SetChannel, SimulatedMesh, SimulatedMeshHost, name_of
from weftnet.base.ip import Family
from weftnet.mesh import events


def ring(size: int, old: tuple[int, ...] = ()) -> SimulatedMesh:
    net = SimulatedMesh()
    for number in range(1, size + 1):
        net.add(number, discovery=False, families=() if number in old else [Family.IPV4])
    for number, host in net.hosts.items():
        host.connect(number % size + 1)
    net.run(20)
    return net


def judge(host: SimulatedMeshHost, number: int, *, silent: bool = True, held: bool = False) -> None:
    connection = host.core.local.get(name_of(number))
    assert connection is not None
    host.mesh.overlay_silent(connection.ident, silent=silent, held_down=held)
    host.net.run(0.5)


def listen(net: SimulatedMesh) -> dict[SimulatedMeshHost, SetChannel]:
    channels = {host: SetChannel() for host in net.alive()}
    for host, channel in channels.items():
        host.core.gossip.register("test", channel)
    return channels


def test_a_silent_connection_is_withdrawn_and_its_peer_suspected() -> None:
    net = ring(3)
    one, two, three = net.alive()
    judge(one, 2)
    assert one.core.routes.frame_hop(two.name) == two.core.routes.frame_hop(one.name) == three.name
    suspects = [
        [each.peer for each in host.seen(events.NeighbourSuspected)] for host in net.alive()
    ]
    assert suspects == [[], [one.name], [two.name]]
    judge(one, 2, silent=False)
    net.run(1)
    assert thin.is_settled(net)


def test_a_silent_peer_is_not_forgotten() -> None:
    net = ring(3)
    one, two, three = net.alive()
    judge(one, 2)
    judge(three, 2)
    net.run(20)
    assert one.core.routes.frame_hop(two.name) is None
    assert not one.seen(events.PeersGone)


def test_a_hold_down_ends_with_the_last_other_route() -> None:
    one, two, three = ring(3).alive()
    judge(one, 2)
    judge(one, 2, held=True)
    assert one.core.routes.frame_hop(two.name) == three.name
    judge(three, 2)
    assert one.core.routes.frame_hop(two.name) == two.name
    assert three.core.routes.frame_hop(two.name) == one.name


@pytest.mark.slow
@pytest.mark.parametrize("hung", [(), (1,), (2,)])
def test_all_gossip_arrives_once_while_a_relay_hangs(hung: tuple[int, ...]) -> None:
    net = SimulatedMesh(sum(hung))
    thin.grow(net, range(1, 17))
    for number in hung:
        net.hosts[number].alive = False
    channels = listen(net)
    for within_s in (1.5, 0.1):
        for host, channel in channels.items():
            channel.unicasts, channel.broadcasts = [], []
            host.core.gossip.broadcast("test", Items(frozenset({str(within_s)})))
        for host, other in permutations(channels, 2):
            host.core.send_unicast("test", other.name, b"hello", net.now)
            host.sync()
        net.run(within_s)
        for host, channel in channels.items():
            others = sorted(each.name for each in channels if each is not host)
            assert sorted(source for source, _ in channel.unicasts) == others
            assert sorted(source for source, _ in channel.broadcasts) == others


@pytest.mark.parametrize(("old", "arrived"), [(3, 1), (5, 0)])
def test_a_detour_may_end_at_weave_net_and_never_loops(old: int, arrived: int) -> None:
    net = ring(6, (old,))
    net.hosts[2].alive = False
    channels, before = listen(net), net.messages
    net.hosts[1].core.send_unicast("test", name_of(3), b"hello", net.now)
    net.hosts[1].sync()
    net.run(3)
    assert len(channels[net.hosts[3]].unicasts) == arrived
    assert net.messages - before < 20


def test_broadcasts_cause_few_requests_until_the_link_is_silent() -> None:
    net = ring(6)
    one, channels = net.hosts[1], listen(net)

    def broadcast(number: int) -> int:
        before = net.messages
        one.core.gossip.broadcast("test", Items(frozenset({str(number)})))
        one.sync()
        net.run(0.3)
        return net.messages - before

    assert min(map(broadcast, range(5))) == 5
    net.hosts[2].alive = False
    broadcast(5)
    judge(one, 2)
    net.run(1)
    assert channels[net.hosts[3]].broadcasts[-1] == (one.name, b"5")
