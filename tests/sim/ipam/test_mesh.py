"""Tests of allocators on a mesh of three nodes in a line, where the second passes messages on."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.ipam.shell import UNIVERSE, Shell
from tests.sim.mesh.net import SimulatedMesh, SimulatedMeshHost, name_of
from weftnet.base.names import PeerName
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr, parse_address
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.outside import KEEP_S, OUTSIDE_CHANNEL
from weftnet.ipam.claim import Claim
from weftnet.ipam.options import CHANNEL, Mode
from weftnet.ipam.requests import Prime
from weftnet.ipam.ring.delta import DELTA_CHANNEL
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S, GossipData, Gossiper, Surrogate

pytestmark = pytest.mark.sim

X = parse_address("10.9.0.1")


class _Ear:
    """A gossip channel's owner that notes the broadcasts it receives."""

    def __init__(self, owner: Gossiper) -> None:
        self._owner = owner
        self.received: list[tuple[PeerName, bytes]] = []

    def on_unicast(self, source: PeerName, data: bytes, now: float) -> None:
        self._owner.on_unicast(source, data, now)

    def on_broadcast(self, source: PeerName, data: bytes, now: float) -> GossipData | None:
        self.received.append((source, data))
        return self._owner.on_broadcast(source, data, now)

    def on_gossip(self, data: bytes, now: float) -> GossipData | None:
        return self._owner.on_gossip(data, now)

    def complete(self) -> GossipData | None:
        return self._owner.complete()


@pytest.fixture
def line() -> Iterator[tuple[SimulatedMesh, list[SimulatedMeshHost]]]:
    """Connect three hosts in a line."""
    net = SimulatedMesh()
    hosts = [net.add(number, discovery=False) for number in (1, 2, 3)]
    hosts[1].connect(1, 3)
    yield net, hosts
    assert [host.neighbours() for host in hosts] == [[2], [1, 3], [2]]  # it has stayed a line


def _shells(net: SimulatedMesh, hosts: list[SimulatedMeshHost], **options: object) -> list[Shell]:
    shells = [Shell(host, **options) for host in hosts]
    net.run_until(lambda: net.agree() and net.established(), 30.0)
    for shell in shells:
        shell.channel.topology_changed()
        shell.allocator.set_targets(2, net.now)
    net.run(1.0)
    return shells


def _listen(shell: Shell, channel: str = CHANNEL) -> _Ear:
    owner = shell.core.gossip._owner(channel)
    assert owner is not None
    ear = _Ear(owner)
    shell.core.gossip.register(channel, ear)
    return ear


def test_broadcast_is_relayed_as_own_state_under_its_source(
    line: tuple[SimulatedMesh, list[SimulatedMeshHost]],
) -> None:
    net, hosts = line
    seeds = tuple(host.name for host in hosts)
    one, two, three = _shells(net, hosts, mode=Mode.SEED, seeds=seeds)
    for shell in (one, two, three):
        shell.allocator.submit(Prime(), net.now)
        shell.wake()
    net.run(1.0)
    two.allocator.submit(Allocate("b", UNIVERSE), net.now)  # not sent to any peer yet
    two.wake()
    net.run(1.0)
    ears = [_listen(shell) for shell in (one, two, three)]
    two.held = True
    one.allocator.on_unicast(  # as if the third had asked: one donates and broadcasts
        three.host.name, wire.encode_space_request(UNIVERSE.range), net.now
    )
    one.wake()
    net.run(1.0)
    assert [source for source, _ in ears[1].received] == [one.host.name]
    assert ears[2].received == []  # its outcome is not durable at the second yet
    two.held = False
    two.wake()
    net.run(1.0)
    ((source, data),) = ears[2].received
    assert source == one.host.name
    state = wire.decode_state(data)
    assert state.ring is not None
    assert state.ring.peer == int(two.host.name)
    assert data == two.allocator.encode_state() != ears[1].received[0][1]
    assert [e.free for e in state.ring.entries if e.peer == int(two.host.name)] == [63]
    assert ears[0].received == []  # nor does it go back
    rings = [shell.allocator.context.state.ring.entries for shell in (one, two, three)]
    assert rings[0] != rings[1] == rings[2]  # only the free count that was never sent
    assert [e[:2] for e in rings[0]] == [e[:2] for e in rings[1]]


def test_an_election_over_two_hops(line: tuple[SimulatedMesh, list[SimulatedMeshHost]]) -> None:
    net, hosts = line
    shells = _shells(net, hosts)
    shells[0].allocator.submit(Allocate("a", UNIVERSE), net.now)
    shells[0].wake()
    net.run(2.0)
    (answer,) = shells[0].results
    assert isinstance(answer.value, Cidr)
    rings = [shell.allocator.context.state.ring for shell in shells]
    assert {ring.seeds for ring in rings} == {rings[0].seeds}
    assert len(rings[0].seeds) >= 2


def test_unicasts_are_routed_over_two_hops(
    line: tuple[SimulatedMesh, list[SimulatedMeshHost]],
) -> None:
    net, hosts = line
    seeds = (hosts[0].name, hosts[2].name)
    one, _, three = _shells(net, hosts, mode=Mode.SEED, seeds=seeds)
    three.allocator.submit(Claim("k", Cidr(UNIVERSE.addr + 5, 24)), net.now)
    three.wake()
    net.run(2.0)
    assert [(type(each), each.error) for each in three.results] == [(Claim, None)]
    assert one.allocator.context.state.ring.owner(UNIVERSE.addr + 5) == int(three.host.name)


@pytest.mark.parametrize("stranger", [False, True])
def test_duplicates_are_detected_across_a_peer_without_the_channel(
    line: tuple[SimulatedMesh, list[SimulatedMeshHost]], stranger: bool
) -> None:
    """This works even if the node between them does not know the channel, as Weave Net's."""
    net, hosts = line
    shells = _shells(net, hosts)
    if stranger:
        hosts[1].core.gossip._channels.pop(OUTSIDE_CHANNEL)
    for shell in (shells[0], shells[2]):
        shell.allocator.submit(Claim(f"c{shell.host.number}", Cidr(X, 24)), net.now)
        shell.wake()
        net.run(1.0)
    warned = [shell.allocator.status().conflicts for shell in shells]
    assert warned[2] == (
        f"10.9.0.1 of c3 is in use at {name_of(1)}(host1), too; detach one of the two",
    )
    assert warned[0] == warned[1] == ()
    assert shells[2].allocator.duplicates.lost == {X: int(name_of(1))}


def test_lists_stay_valid_while_they_are_announced(
    line: tuple[SimulatedMesh, list[SimulatedMeshHost]],
) -> None:
    net, hosts = line
    shells = _shells(net, hosts)
    for shell in (shells[0], shells[2]):
        shell.allocator.submit(Claim("c", Cidr(X, 24)), net.now)
        shell.wake()
    net.run(2 * KEEP_S)
    assert shells[2].allocator.status().conflicts
    shells[0].held = True
    net.run(KEEP_S + 70)
    assert shells[2].allocator.status().conflicts == ()


@pytest.mark.parametrize(("has_old", "few"), [(False, 16), (True, 16), (True, 1)])
def test_each_peer_gets_a_donation_in_a_form_that_it_reads(
    line: tuple[SimulatedMesh, list[SimulatedMeshHost]],
    monkeypatch: pytest.MonkeyPatch,
    has_old: bool,
    few: int,
) -> None:
    net, hosts = line
    monkeypatch.setattr("weftnet.ipam.channel._FEW_PEERS", few)
    for host in hosts:
        host.mesh.describe()
    one, two, three = shells = _shells(net, hosts, mode=Mode.SEED, seeds=(hosts[0].name,))
    if has_old:
        two.host.mesh.describe(features=())
        two.core.gossip.register(DELTA_CHANNEL, Surrogate())
    net.run(3.0)
    whole, deltas = _listen(three), _listen(three, DELTA_CHANNEL)
    three.allocator.submit(Allocate("c", UNIVERSE), net.now)
    three.wake()
    net.run(1.0)
    assert three.allocator.context.state.allocations.cidrs_of("c")
    owners = {
        tuple(entry.peer for entry in each.allocator.context.state.shown.entries) for each in shells
    }
    assert owners == {(int(one.host.name), int(three.host.name))}
    assert (len(whole.received), len(deltas.received)) == (
        (1, 0) if has_old and few > 1 else (0, 1)
    )


def _count_rings(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return the list to which each whole ring that a node receives is appended."""
    rings: list[bytes] = []
    states = shell.allocator.peer_states
    on_state = states.on_state

    def record(data: bytes, source: PeerName | None, now: float) -> bool:
        if wire.decode_state(data).ring is not None:
            rings.append(data)
        return on_state(data, source, now)

    monkeypatch.setattr(states, "on_state", record)
    return rings


def test_before_the_first_election_there_is_no_periodic_gossip(
    line: tuple[SimulatedMesh, list[SimulatedMeshHost]], monkeypatch: pytest.MonkeyPatch
) -> None:
    net, hosts = line
    one, two, _ = _shells(net, hosts)
    received = []
    on_gossip = two.allocator.on_gossip
    monkeypatch.setattr(two.allocator, "on_gossip", lambda *args: received.append(on_gossip(*args)))
    net.run(4 * GOSSIP_INTERVAL_S)
    assert not received
    one.allocator.submit(Allocate("a", UNIVERSE), net.now)
    one.wake()
    net.run(4 * GOSSIP_INTERVAL_S)
    assert one.allocator.context.state.allocations.cidrs_of("a")
    assert received


@pytest.mark.parametrize("middle", ["today's", "without digests", "without deltas"])
def test_idle_nodes_compare_digests_and_repair_a_difference(
    line: tuple[SimulatedMesh, list[SimulatedMeshHost]],
    monkeypatch: pytest.MonkeyPatch,
    middle: str,
) -> None:
    net, hosts = line
    for host in hosts:
        host.mesh.describe()
    one, two, three = shells = _shells(net, hosts, mode=Mode.SEED, seeds=(hosts[0].name,))
    if middle != "today's":
        monkeypatch.setattr(two.allocator, "encode_digest", bytes)
        monkeypatch.setattr(two.channel, "next_digests", lambda _: {})
    if middle == "without deltas":
        two.host.mesh.describe(features=())
        two.core.gossip.register(DELTA_CHANNEL, Surrogate())
    net.run(4 * GOSSIP_INTERVAL_S)
    received = _count_rings(two, monkeypatch)
    net.run(4 * GOSSIP_INTERVAL_S)
    assert bool(received) == (middle != "today's")

    with monkeypatch.context() as patch:  # the second misses the round that has the change
        patch.setattr(two.allocator, "on_gossip", lambda *_: None)
        one.allocator.submit(Allocate("a", UNIVERSE), net.now)
        one.wake()
        net.run(GOSSIP_INTERVAL_S)
    assert two.allocator.context.state.shown.entries != one.allocator.context.state.shown.entries
    net.run(3 * GOSSIP_INTERVAL_S)
    assert {each.allocator.context.state.shown.entries for each in shells} == {
        one.allocator.context.state.shown.entries
    }
    assert three.allocator.context.state.shown.entries[0].version
