"""Tests that planned changes of the topology neither lose nor duplicate a frame."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tests.sim.mesh.net import name_of
from tests.sim.router.network import RoutersOnSimulatedMesh
from weftnet.router.held_routes import RETENTION_S

pytestmark = [pytest.mark.parametrize("seed", [10]), pytest.mark.slow]


def mesh_of(count: int, seed: int, limit: int = 4) -> RoutersOnSimulatedMesh:
    network = RoutersOnSimulatedMesh(seed, full_mesh_limit=limit)
    for number in range(1, count + 1):
        network.start(number, *{1} - {number})
        network.net.run(0.3)
    network.net.run(30)
    return network


def chain_of(count: int, seed: int, *, closed: bool) -> RoutersOnSimulatedMesh:
    network = RoutersOnSimulatedMesh(seed, discovery=False)
    for number in range(1, count + 1):
        network.start(number, *[number % count + 1] * (closed or number < count))
    network.net.run(30)
    return network


@pytest.mark.parametrize("down_s", [0.5, 4])
def test_a_relay_stops_and_starts(seed: int, down_s: float) -> None:
    network = mesh_of(10, seed)
    relay = network.busiest_relay()
    others = network.routers.keys() - {relay}
    with network.hitless(others):
        network.stop(relay)
        network.net.run(down_s)
        network.start(relay, min(others))
        network.net.run(12)


@pytest.mark.parametrize("limit", [4, 64], ids=["thin", "full"])
@pytest.mark.parametrize("down_s", [0.3, 5, 9.5, 25])
def test_control_restarts(seed: int, down_s: float, limit: int) -> None:
    network = mesh_of(9, seed, limit)
    with network.hitless(set(network.routers)):
        network.stop_control(1)
        network.net.run(down_s)
        network.start(1, 2)
        network.net.run(12)


def test_control_restarts_where_no_detour_exists(seed: int) -> None:
    network = chain_of(7, seed, closed=False)
    with network.hitless(set(network.routers)):
        network.stop_control(4)
        network.net.run(4)
        network.start(4, 3, 5)
        network.net.run(12)


@pytest.mark.parametrize("down", [(4,), (1,), (2, 4), (3, 4), range(1, 6)], ids=str)
def test_controls_stay_down_in_a_chain(seed: int, down: Sequence[int]) -> None:
    network = chain_of(5, seed, closed=False)
    with network.hitless(set(network.routers)):
        for number in down:
            network.stop_control(number)
            network.net.run(1)
        network.net.run(25)
        for number, keeper in network.keepers.items():
            assert all(keeper.reaches(name_of(each)) for each in down), number
        for number in down:
            network.start(number, *{number - 1, number + 1} & network.routers.keys())
            network.net.run(3)
        network.net.run(15)
    assert not any(each.table.retention.persistent for each in network.routers.values())
    assert not any(each.table.retention.held for each in network.routers.values())


def test_a_stopped_node_is_forgotten_everywhere(seed: int) -> None:
    network = chain_of(4, seed, closed=False)
    network.stop(4)
    network.net.run(RETENTION_S + 1)
    for number, router in network.routers.items():
        router.expire()
        assert name_of(4).octets not in router.table.peers
        assert not network.keepers[number].reaches(name_of(4))


def test_unicast_reverses_direction_in_a_ring(seed: int) -> None:
    network = chain_of(9, seed, closed=True)
    with network.hitless(network.routers.keys() - {4}):
        network.stop(4)
        network.net.run(5)
        network.start(4, 3, 5)
        network.net.run(8)


def test_the_mesh_becomes_thin_and_full_again(seed: int) -> None:
    network = mesh_of(9, seed, limit=9)
    core = network.net.hosts[4].core
    with network.hitless(set(range(4, 10))):
        network.start(10, 1)
        network.net.run(16)
        assert len(network.net.pairs()) < 36
        for number in (1, 2, 3, 10):
            network.stop(number)
        network.net.run(12)
    assert not core.thin.is_thin
    assert len(network.net.pairs()) == 15


def test_only_a_relay_with_a_detour_drains(seed: int) -> None:
    assert not mesh_of(4, seed).net.hosts[2].mesh.drain()
    assert not chain_of(4, seed, closed=False).net.hosts[2].mesh.drain()
    net = chain_of(4, seed, closed=True).net
    relay, routes, far = net.hosts[2], net.hosts[1].core.routes, net.hosts[3].name
    assert relay.mesh.drain()
    net.run(0.05)
    assert routes.frame_hop(far) == net.hosts[4].name, "a loss is announced at once"
    relay.mesh.end_drain()
    net.run(2)
    assert routes.frame_hop(far) == relay.name
