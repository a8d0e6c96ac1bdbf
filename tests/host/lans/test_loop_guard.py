"""Tests of the loop guard for hosts that join LANs to the overlay, without kernel or clock.

Every loop must be broken, and every LAN must stay joined.
"""

from __future__ import annotations

import itertools
import random
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from weftnet.host.lans.loop_guard import HOLD_S, TEST_LONGEST_S, TEST_S, LoopGuard
from weftnet.host.lans.loop_probe import Phase, Probe

MAC = bytes.fromhex("060000000001")
ROUTER = 1
STEP_S = 0.05
#: Frames go round no more often than this, or the simulation would be the storm.
ROUNDS_MAX = 4


@dataclass
class Port:
    """A connection of a host to a LAN. ``stoppable`` False: the user's own."""

    host: str
    index: int
    lan: str
    stoppable: bool = True


@dataclass
class SimulatedLans:
    """Hosts of one network; those in ``silent`` run a router that knows nothing of all this."""

    guards: dict[str, LoopGuard] = field(default_factory=dict)
    ports: list[Port] = field(default_factory=list)
    silent: set[str] = field(default_factory=set)
    #: Groups of hosts that reach each other; None: all do.
    islands: list[set[str]] | None = None
    #: LANs that are one, by a cable somewhere.
    cabled: dict[str, str] = field(default_factory=dict)
    now_s: float = 1000.0
    loss: float = 0.0
    rng: random.Random = field(default_factory=lambda: random.Random(7))
    storms: int = 0
    _indexes: Iterator[int] = field(default_factory=lambda: itertools.count(10))

    def join(self, host: str, lan: str, *, stoppable: bool = True, forwards: bool = False) -> Port:
        port = Port(host, next(self._indexes), lan, stoppable)
        self.ports.append(port)
        if host not in self.silent:
            guard = self.guards.setdefault(host, LoopGuard(host.encode().ljust(6, b"\0")))
            joined_ms = int(self.now_s * 1000) if stoppable else 0
            guard.add(port.index, self.rng.randbytes(8), joined_ms, self.now_s, forwards=forwards)
        return port

    def leave(self, port: Port) -> None:
        self.ports.remove(port)
        if port.host not in self.silent:
            self.guards[port.host].remove(port.index)

    def forwards(self, port: Port) -> bool:
        if port.host in self.silent or not port.stoppable:
            return True
        connection = self.guards[port.host].get(port.index)
        assert connection is not None
        return connection.phase is Phase.JOINED

    def joined(self, lan: str) -> list[str]:
        """Hosts whose connection to the LAN forwards."""
        return [port.host for port in self.ports if port.lan == lan and self.forwards(port)]

    def reach(self, host: str) -> set[str]:
        every = {port.host for port in self.ports}
        return next((each for each in self.islands or () if host in each), every)

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.now_s += STEP_S
            for guard in self.guards.values():
                for index, probe in guard.probes(self.now_s):
                    port = next(each for each in self.ports if each.index == index)
                    frame = probe.frame(MAC)
                    assert len(frame) == 60
                    self._on_lan(frame, port, 0)

    def _on_lan(self, frame: bytes, source: Port, rounds: int) -> None:
        if rounds == ROUNDS_MAX:
            self.storms += 1
            return
        wire = self.cabled.get(source.lan, source.lan)
        for port in list(self.ports):
            if port is source or self.cabled.get(port.lan, port.lan) != wire:
                continue
            if self.rng.random() < self.loss:
                continue
            forwards = self.forwards(port)
            if port.host in self.guards:
                self.guards[port.host].receive(port.index, frame, self.now_s)
            if forwards:
                self._in_network(frame, port, rounds + 1)

    def _in_network(self, frame: bytes, source: Port, rounds: int) -> None:
        for host in self.reach(source.host):
            if host != source.host and host in self.guards:
                self.guards[host].receive(ROUTER, frame, self.now_s)
        for port in list(self.ports):
            if port is not source and port.host in self.reach(source.host) and self.forwards(port):
                self._on_lan(frame, port, rounds)


def test_a_probe_is_read_as_it_was_written() -> None:
    probe = Probe(Phase.REFUSED, b"peer-1", 1_700_000_000_123, b"identity", 12.5)
    frame = probe.frame(MAC)
    assert frame[:14] == b"\xff" * 6 + MAC + b"\x88\xb5"
    assert Probe.parse(frame) == probe
    assert probe.frame(MAC, 7) == frame[:12] + bytes.fromhex("81000007") + frame[12:-4]
    for wrong in (
        b"",
        frame[:40],
        frame[:14] + bytes(46),
        frame.replace(b"weft\x01\x01", b"weft\x01\x09"),
    ):
        assert Probe.parse(wrong) is None


def test_a_lan_of_its_own_is_joined_after_the_test() -> None:
    """So is a second one, by the same host and by others."""
    world = SimulatedLans()
    for host, lan in (("a", "one"), ("a", "two"), ("b", "three")):
        world.join(host, lan)
    world.run(TEST_S - 2 * STEP_S)
    assert [world.joined(lan) for lan in ("one", "two", "three")] == [[], [], []]
    world.run(4 * STEP_S)
    assert [world.joined(lan) for lan in ("one", "two", "three")] == [["a"], ["a"], ["b"]]
    world.run(60)
    assert [world.joined(lan) for lan in ("one", "two", "three")] == [["a"], ["a"], ["b"]]


def test_the_second_host_never_forwards_until_the_first_has_gone() -> None:
    world = SimulatedLans()
    first = world.join("a", "lan")
    world.run(5)
    second = world.join("b", "lan")
    for _ in range(100):
        world.run(0.5)
        assert world.joined("lan") == ["a"]
    assert world.storms == 0
    connection = world.guards["b"].get(second.index)
    assert connection is not None
    assert [each.peer[:1] for each in connection.recent_probes(world.now_s)] == [b"a"]
    world.leave(first)
    world.run(HOLD_S + TEST_S + 2)
    assert world.joined("lan") == ["b"]


@pytest.mark.parametrize("count", [2, 3, 10])
def test_joined_at_the_same_instant(count: int) -> None:
    world = SimulatedLans()
    hosts = [f"h{number}" for number in range(count)]
    for host in reversed(hosts):
        world.join(host, "lan")
    world.run(20)
    assert world.joined("lan") == ["h0"]
    assert world.storms == 0


def test_two_connections_of_one_host() -> None:
    world = SimulatedLans()
    world.join("a", "lan")
    world.join("a", "lan")
    world.run(20)
    assert len(world.joined("lan")) == 1


def test_beside_a_router_that_sends_no_probes() -> None:
    """Such as Weave Net's: only the returning probe shows the loop."""
    world = SimulatedLans(silent={"weave"})
    theirs = world.join("weave", "lan")
    world.join("a", "lan")
    world.run(60)
    assert world.joined("lan") == ["weave"]
    world.leave(theirs)
    world.run(HOLD_S + TEST_S + 2)
    assert world.joined("lan") == ["a"]
    # it joins again, while ours forwards
    world.join("weave", "lan")
    world.run(5)
    assert world.joined("lan") == ["weave"]


def test_two_joined_lans_are_connected_to_each_other() -> None:
    world = SimulatedLans()
    world.join("a", "one")
    world.run(5)
    world.join("b", "two")
    world.run(5)
    assert (world.joined("one"), world.joined("two")) == (["a"], ["b"])
    world.cabled["two"] = "one"
    world.run(2)
    assert (world.joined("one"), world.joined("two")) == (["a"], []), "the older one stays"
    world.run(60)
    assert (world.joined("one"), world.joined("two")) == (["a"], [])
    del world.cabled["two"]
    world.run(HOLD_S + TEST_S + 2)
    assert (world.joined("one"), world.joined("two")) == (["a"], ["b"])


def test_networks_that_have_nothing_to_do_with_each_other() -> None:
    """On one LAN: no loop, whatever they receive from each other."""
    world = SimulatedLans(islands=[{"a"}, {"b"}])
    world.join("a", "lan")
    world.run(5)
    world.join("b", "lan")
    world.run(TEST_LONGEST_S + 1)
    assert world.joined("lan") == ["a", "b"]
    world.run(60)
    assert world.joined("lan") == ["a", "b"]
    # and now they are one
    world.islands = None
    world.run(2)
    assert world.joined("lan") == ["a"]


def test_a_restarted_node_finds_its_connection_forwarding() -> None:
    """Another has taken over in the meantime."""
    world = SimulatedLans()
    world.join("b", "lan")
    world.run(5)
    world.join("a", "lan", forwards=True)
    world.run(2)
    assert world.joined("lan") == ["b"]


def test_connections_of_the_user_are_never_stopped() -> None:
    """Ours give way to them, whichever was first."""
    world = SimulatedLans()
    world.join("a", "lan")
    world.run(5)
    world.join("b", "lan", stoppable=False)
    world.run(5)
    assert world.joined("lan") == ["b"]
    other = world.join("c", "lan", stoppable=False)
    world.run(5)
    assert world.joined("lan") == ["b", "c"]
    connection = world.guards["c"].get(other.index)
    assert connection is not None
    assert connection.looped_s == pytest.approx(world.now_s, abs=1.1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_whatever_happens_one_connection_stays(seed: int) -> None:
    """Joins, leaves and cables at random times, on a LAN that loses a tenth of all frames."""
    world = SimulatedLans(rng=random.Random(seed), loss=0.1)
    rng = random.Random(seed)
    for number in itertools.count():
        lans = defaultdict(list)
        for port in world.ports:
            lans[port.lan].append(port)
        if number == 30:
            break
        if world.ports and rng.random() < 0.4:
            world.leave(rng.choice(world.ports))
        else:
            world.join(rng.choice("abcdef"), rng.choice(("one", "two")))
        world.run(rng.choice((0.1, 1, 5)))
    world.run(40)
    for lan, ports in lans.items():
        assert len(world.joined(lan)) == (1 if ports else 0), lan


def test_forged_probes_cannot_keep_a_lan_from_being_joined() -> None:
    """Whoever claims to be first is believed for a while only; old frames prove nothing."""
    world = SimulatedLans()
    port = world.join("a", "lan")
    guard = world.guards["a"]
    recorded = guard.probes(world.now_s)[0][1].frame(MAC)
    for _ in range(round((TEST_LONGEST_S + 1) / STEP_S)):
        forged = Probe(Phase.TESTING, b"\0" * 6, 0, world.rng.randbytes(8), 0.0)
        guard.receive(port.index, forged.frame(MAC), world.now_s)
        world.run(STEP_S)
    assert world.joined("lan") == ["a"]
    guard.receive(ROUTER, recorded, world.now_s)
    connection = guard.get(port.index)
    assert connection is not None
    assert len(connection.others) < 100
    assert connection.looped_s is None
