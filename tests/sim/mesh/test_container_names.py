"""Tests of containers' DNS names over simulated hours with deaths, partitions and restarts."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable

import pytest

from tests.sim.mesh.net import SimulatedMesh, SimulatedMeshHost
from weftnet.base.names import PeerName
from weftnet.mesh import events
from weftnet.mesh.connection.close_reason import CloseReason
from weftnet.mesh.gossip.dns_wire import CHANNEL, TOMBSTONE_LIFE_S, Name, State, decode
from weftnet.mesh.gossip.gossip import GossipData
from weftnet.nameserver.catch_up import PAUSE_S, CatchUpChannel
from weftnet.nameserver.channel import NameChannel
from weftnet.nameserver.service import GOSSIP_DELAY_S, RETRY_S

pytestmark = pytest.mark.sim

#: Wall-clock time when the simulation's clock is 0.
EPOCH = 1_600_000_000.0


class SimulatedNameService:
    """The names' service of a simulated host: the channel, and what its shell does."""

    def __init__(self, net: SimulatedMesh, host: SimulatedMeshHost, *, ipv6: bool = False) -> None:
        self.net = net
        self.host = host
        self._announced = True
        shell = (host.core.peers, lambda: EPOCH + net.now, self._wake)
        self.channel = (
            CatchUpChannel(*shell, host.core.routes.gossip_hop, has_prefix=True)
            if ipv6
            else NameChannel(*shell)
        )
        host.core.gossip.register(self.channel.wire.channel, self.channel)
        act = host._act

        def with_names(event: events.Event, now: float) -> None:
            act(event, now)
            if (
                isinstance(event, events.ConnectionGone)
                and event.closure.reason is CloseReason.READ_TIMEOUT
            ):
                self.channel.fell_silent(event.peer)
                self._settle()
            if isinstance(event, events.RoutesChanged | events.PeersGone):
                self._settle()

        host._act = with_names  # type: ignore[method-assign]

    def _settle(self) -> None:
        self.channel.topology_changed()
        if not self.channel.is_settled:
            self.net.later(RETRY_S, self._settle)

    def _wake(self) -> None:
        if self._announced:
            self._announced = False
            self.net.later(GOSSIP_DELAY_S, self._announce)

    def _announce(self) -> None:
        self._announced = True
        core, name = self.host.core, self.channel.wire.channel
        changed, received = self.channel.take_updates()
        if self.host.alive and changed is not None:
            core.gossip.broadcast(name, changed)
        if self.host.alive and received is not None:
            core.gossip.gossip(name, received)
        if self.host.alive and isinstance(self.channel, CatchUpChannel):
            for peer, message in self.channel.take_unicasts():
                core.send_unicast(name, peer, message, self.net.now)
            if self.channel.has_unicasts:
                self.net.later(PAUSE_S, self._wake)
        self.host.sync()

    def add(self, *names: str) -> None:
        for name in names:
            address = self.channel.table.numbers[hash(name) & 0xFFFFFFF]
            self.channel.add(f"{name}.weave.local.", name, address)

    def remove(self, *names: str) -> None:
        gone = [each for each in self.channel.table.own() if each.container in names]
        self.channel.remove(gone)

    def known(self) -> set[str]:
        """Return the names that this host resolves."""
        found = self.channel.table.entries()
        return {name.container for name, state in found if not state.tombstone}


class WeaveNames:
    """The table of a Weave Net router, as strict as the original where that may crash."""

    def __init__(self, host: SimulatedMeshHost) -> None:
        self.host = host
        self.states: dict[Name, State] = {}

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        pass

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> GossipData | None:
        return self.on_gossip(data, now)

    def on_gossip(self, data: bytes, now: float) -> GossipData | None:
        timestamp, entries = decode(data)
        assert abs(timestamp - EPOCH - now) <= 900, "Weave Net would close the connection"
        spellings = {(name.hostname.lower(), *name[1:]) for name, _ in entries}
        assert len(spellings) == len(entries), "Weave Net might crash"
        for name, state in entries:
            if self.host.core.peers.get(PeerName.from_int(name.origin)) is not None:
                self.states[name] = max(state, self.states.get(name, state))
        return None

    def complete(self) -> GossipData | None:
        return None


def mesh(net: SimulatedMesh, count: int) -> list[SimulatedNameService]:
    """Hosts in a line of targets, all of which find each other."""
    found = []
    for number in range(1, count + 1):
        host = net.add(number)
        found.append(SimulatedNameService(net, host))
        if number > 1:
            host.connect(1)
    assert net.run_until(lambda: net.agree() and net.established(), 60) < 60
    net.run(5)
    return found


def agree(*hosts: SimulatedNameService, names: set[str]) -> bool:
    return all(each.known() == names for each in hosts)


def within(net: SimulatedMesh, seconds: float, done: Callable[[], bool]) -> bool:
    """Let time pass until ``done``, but no longer than that."""
    end = net.now + seconds
    while not done():
        if net.now >= end:
            return False
        net.run(0.05)
    return True


def test_a_name_is_everywhere_at_once_and_goes_at_once() -> None:
    net = SimulatedMesh(1)
    hosts = mesh(net, 5)
    hosts[0].add("web", "db")
    assert within(net, 0.5, lambda: agree(*hosts, names={"web", "db"}))
    hosts[0].remove("web")
    assert within(net, 0.5, lambda: agree(*hosts, names={"db"}))


def test_the_names_of_a_dead_host_go_after_a_minute() -> None:
    net = SimulatedMesh(2)
    hosts = mesh(net, 4)
    hosts[3].add("lost")
    hosts[0].add("web")
    net.run(1)
    net.part({1, 2, 3}, {4})  # no peer sees its connections close
    assert within(net, 63, lambda: agree(*hosts[:3], names={"web"}))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_partition_heals_without_old_names(seed: int) -> None:
    net, rng = SimulatedMesh(seed), random.Random(seed)
    hosts = mesh(net, 6)
    for number, host in enumerate(hosts):
        host.add(*(f"n{number}-{at}" for at in range(5)))
    net.run(2)
    net.part({1, 2, 3}, {4, 5, 6})
    # some detect the partition before others, and may still forward old names
    net.run(rng.choice([1, 10, 40, 400, 2 * TOMBSTONE_LIFE_S]))
    for number, host in enumerate(hosts):
        host.remove(f"n{number}-0", f"n{number}-1")
        host.add(f"n{number}-1", f"n{number}-new")
    net.run(rng.choice([1, 40]))
    net.heal()
    wanted = {f"n{number}-{at}" for number in range(6) for at in (1, 2, 3, 4, "new")}
    assert within(net, 400, lambda: agree(*hosts, names=wanted))
    net.run(300)
    assert agree(*hosts, names=wanted)


def test_names_stay_while_their_router_restarts() -> None:
    net = SimulatedMesh(6)
    hosts = mesh(net, 3)
    hosts[2].add("web")
    net.run(1)
    net.stop(hosts[2].host)
    for _ in range(8):
        net.run(1)
        assert agree(*hosts[:2], names={"web"})
    assert within(net, 10, lambda: agree(*hosts[:2], names=set()))


def test_after_a_restart_old_names_die_and_present_ones_stay() -> None:
    net = SimulatedMesh(3)
    hosts = mesh(net, 3)
    hosts[2].add("gone", "stays")
    net.run(1)
    host = net.add(3, unnoticed=True)
    hosts[2] = SimulatedNameService(net, host)
    hosts[2].add("stays")
    host.connect(1)
    assert within(net, 60, lambda: agree(*hosts, names={"stays"}))
    net.run(120)
    assert agree(*hosts, names={"stays"})


def test_a_weave_net_router_behind_ours_knows_all_names_at_once() -> None:
    net = SimulatedMesh(4)
    hosts = mesh(net, 4)
    for number, host in enumerate(hosts):
        host.add(f"n{number}")
    net.run(100)
    late = net.add(5, discovery=False)
    theirs = WeaveNames(late)
    late.core.gossip.register(CHANNEL, theirs)
    late.connect(2)
    assert within(net, 2, lambda: len(theirs.states) == 4)
    hosts[3].remove("n3")
    hosts[3].add("N3")
    net.run(1)
    living = {name.container for name, state in theirs.states.items() if not state.tombstone}
    assert living == {"n0", "n1", "n2", "N3"}
    net.run(300)


def test_ipv6_names_cross_routers_that_keep_none() -> None:
    """Hosts 2 and 3 do not have the channel. Periodic gossip would take up to 30 s."""
    net = SimulatedMesh(7)
    line = [net.add(number, discovery=False) for number in (1, 2, 3)]
    first = SimulatedNameService(net, line[0], ipv6=True)
    first.add("web", "db")
    line[1].connect(1)
    net.run(35)

    def join(*names: str) -> SimulatedNameService:
        last = SimulatedNameService(net, net.add(4, discovery=False), ipv6=True)
        last.add(*names)
        last.host.connect(3)
        return last

    last = join("gone", "stays")
    net.run(5)
    line[2].connect(2)  # two parts become one, and neither 1 nor 4 has a new neighbour
    assert within(net, 3, lambda: agree(first, last, names={"web", "db", "gone", "stays"}))
    first.remove("db")
    assert within(net, 0.5, lambda: agree(first, last, names={"web", "gone", "stays"}))
    net.stop(last.host)
    net.run(1)
    last = join("stays")
    assert within(net, 3, lambda: agree(first, last, names={"web", "stays"}))


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_table_follows_the_living_names_for_a_day() -> None:
    """A thousand names an hour come, and each goes after a quarter of an hour."""
    net = SimulatedMesh(5)
    hosts = mesh(net, 3)
    living: deque[tuple[SimulatedNameService, str]] = deque()
    every_s, batch, life_s = 180, 50, 900
    most_living = batch * life_s // every_s
    sizes = []
    for turn in range(24 * 3600 // every_s):
        host = hosts[turn % len(hosts)]
        names = [f"t{turn}-{at}" for at in range(batch)]
        host.add(*names)
        living.extend((host, name) for name in names)
        while len(living) > most_living:
            owner, name = living.popleft()
            owner.remove(name)
        net.run(every_s)
        if turn % 20 == 19:
            assert agree(*hosts, names={name for _, name in living})
            sizes += [len(each.channel.table) for each in hosts]
    # the living ones, and those that were deleted in the last half an hour
    assert max(sizes) <= most_living + batch * (TOMBSTONE_LIFE_S // every_s + 1)
    assert max(sizes[-9:]) <= max(sizes[9:18])
    while living:
        owner, name = living.popleft()
        owner.remove(name)
    net.run(TOMBSTONE_LIFE_S + 120)
    assert [len(each.channel.table) for each in hosts] == [0, 0, 0]
