"""Tests that no address is allocated twice on a thin mesh whose hosts join, die and return."""

from __future__ import annotations

import itertools

import pytest

from tests.ipam.memory_store import MemoryStore
from tests.sim.ipam.shell import UNIVERSE, Shell
from tests.sim.mesh.net import SimulatedMesh
from tests.sim.mesh.thin import is_settled, start
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocate import Allocate
from weftnet.mesh import events

pytestmark = pytest.mark.sim


class _SimulatedThinMesh:
    """Hosts that keep their stores across restarts, and never release an address."""

    def __init__(self, seed: int) -> None:
        self.net = SimulatedMesh(seed)
        self._runs: list[Shell] = []
        self._stores: dict[int, MemoryStore] = {}
        self._requests = itertools.count(1)

    def start(self, number: int) -> None:
        host = start(self.net, number)
        shell = Shell(host, self._stores.setdefault(number, MemoryStore()))

        def follow(event: events.Event) -> None:
            if isinstance(event, events.PeersGone):
                shell.channel.topology_changed(event.names)
            elif isinstance(event, events.RoutesChanged):
                shell.channel.topology_changed()

        host.on_event = follow
        host.connect(*{1, 2} - {number})
        self._runs.append(shell)

    def allocate(self, rounds: int) -> int:
        """Have random hosts request addresses while time passes; return the number of requests."""
        for _ in range(rounds):
            shell = self.net.rng.choice([each for each in self._runs if each.host.alive])
            request = next(self._requests)
            shell.allocator.submit(Allocate(f"c{request}", UNIVERSE), self.net.now)
            shell.wake()
            self.net.run(0.2)
        return rounds

    def addresses(self) -> list[Cidr]:
        results = (each for shell in self._runs for each in shell.results)
        return [each.result() for each in results if each.error is None]


@pytest.mark.slow
def test_no_address_is_given_twice() -> None:
    network = _SimulatedThinMesh(seed=1)
    net, asked = network.net, 0
    for number in range(1, 19):
        network.start(number)
        asked += network.allocate(2)
    net.run(20)
    assert max(len(host.neighbours()) for host in net.alive()) <= 12
    assert len(network.addresses()) == asked

    dead = net.rng.sample(net.alive(), 6)
    for host in dead:
        net.stop(host)
    asked += network.allocate(50)
    net.part(set(range(1, 10)), set(range(10, 19)))
    for host in dead:
        network.start(host.number)
        asked += network.allocate(10)
    net.run(60)
    net.heal()
    asked += network.allocate(50)
    assert net.run_until(lambda: len(network.addresses()) == asked, 120, every_s=1) < 120
    assert len(set(network.addresses())) == asked
    assert net.run_until(lambda: is_settled(net), 60, every_s=1) < 60
    assert all(host.mesh.is_thin for host in net.alive())
