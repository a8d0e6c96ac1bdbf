"""Tests that a node queries the reachable peers for their rings before it takes over addresses.

Ref: Weave Net's issues #3190 and #3632.
"""

from __future__ import annotations

from tests.ipam.cluster import InMemoryCluster, done, name_of, text_of
from tests.sim.ipam.net import SimulatedIpamNet
from tests.sim.ipam.node import Faults, SimulatedIpamNode
from tests.sim.ipam.node import name_of as node_name
from weftnet.base.errors import RequestCancelledError, TakeOverRefusedError
from weftnet.ipam import wire
from weftnet.ipam.allocator.lifecycle import INQUIRY_PEERS, INQUIRY_S
from weftnet.ipam.events import SendUnicast
from weftnet.ipam.options import Mode


def _net(count: int) -> tuple[SimulatedIpamNet, list[SimulatedIpamNode]]:
    net = SimulatedIpamNet(1)
    numbers = range(1, count + 1)
    seeds = tuple(map(node_name, numbers))
    nodes = net.add(*numbers, mode=Mode.SEED, seeds=seeds)
    net.start()
    for node in nodes:
        node.ask("prime")
    net.run(2.0)
    return net, nodes


def _third_dead() -> tuple[SimulatedIpamNet, list[SimulatedIpamNode]]:
    """Return three nodes, the last of which crashed a second ago."""
    net, nodes = _net(3)
    nodes[2].crash()
    net.run(1.0)
    return net, nodes


def _secretly(net: SimulatedIpamNet, *groups: set[int]) -> None:
    """Reconnect nodes without exchanging their states."""
    net.part(*groups)


def test_what_was_taken_over_already_is_not_taken_again() -> None:
    net, (one, two, three) = _net(3)
    three.gone = True
    three.crash()
    net.part({1}, {2})
    first = two.ask("take_over", str(three.name))
    net.run(1.0)
    assert done(first).result() == 16
    _secretly(net)
    assert int(three.name) in {entry.peer for entry in one.entries()}
    second = one.ask("take_over", str(three.name))
    net.run(1.0)
    assert done(second).result() == 0
    assert net.converged()
    assert {entry.peer for entry in one.entries()} == {int(one.name), int(two.name)}


def test_space_donated_before_the_crash_is_not_taken() -> None:
    net, (one, two, three) = _net(3)
    net.part({1}, {2, 3})
    for number in range(20):  # more than it owns itself
        two.allocate(f"c{number}")
    net.run(30.0)
    assert len(two.promised) == 20
    three.gone = True
    three.crash()
    _secretly(net)
    request = one.ask("take_over", "host3")
    net.run(1.0)
    gained = done(request).result()
    assert isinstance(gained, int)
    assert 0 < gained < 16
    net.run(1.0)
    assert net.converged()
    assert not one.refused
    assert not two.refused


def test_peer_that_returns_meanwhile_is_not_taken_over() -> None:
    net, (one, two, three) = _third_dead()
    net.faults = Faults(loss=1.0)
    request = one.ask("take_over", str(three.name))
    net.run(INQUIRY_S / 2)
    assert not request.is_done
    three.start()
    net.run(INQUIRY_S)
    assert isinstance(done(request).error, TakeOverRefusedError)
    assert two.has_ring


def test_silent_peer_times_out() -> None:
    net, (one, _, three) = _third_dead()
    net.faults = Faults(loss=1.0)
    request = one.ask("take_over", str(three.name))
    net.run(INQUIRY_S - 0.1)
    assert not request.is_done
    net.run(0.2)
    assert done(request).result() == 16


def test_unreachable_peer_is_not_waited_for() -> None:
    net, (one, two, three) = _third_dead()
    net.faults = Faults(loss=1.0)
    request = one.ask("take_over", str(three.name))
    two.crash()
    net.run(0.1)
    assert done(request).result() == 16


def test_take_over_can_be_cancelled() -> None:
    net, (one, _, three) = _third_dead()
    net.faults = Faults(loss=1.0)
    request = one.ask("take_over", str(three.name))
    one.core.cancel(request, net.now)
    one.step()
    assert isinstance(done(request).error, RequestCancelledError)
    net.run(2 * INQUIRY_S)
    assert int(three.name) in {entry.peer for entry in one.entries()}


def test_shutdown_cancels_a_take_over() -> None:
    net, (one, _, three) = _third_dead()
    net.faults = Faults(loss=1.0)
    request = one.ask("take_over", str(three.name))
    one.ask("shutdown")
    late = one.ask("take_over", str(three.name))
    nobody = one.ask("take_over", "host9")
    net.run(1.0)
    assert done(nobody).result() == 0  # it owns nothing, so the result is 0
    for number in (request, late):
        assert isinstance(done(number).error, TakeOverRefusedError)


def test_inquiry_is_limited_and_starts_no_election() -> None:
    count = INQUIRY_PEERS + 10
    seeds = tuple(map(name_of, range(1, count + 1)))
    cluster = InMemoryCluster(count, "10.32.0.0/20", mode=Mode.SEED, seeds=seeds)
    one, last = cluster.hosts[0], cluster.hosts[-1]
    one.allocate("a")
    cluster.gossip()
    cluster.lose(last.number)
    one.sent.clear()
    answer = one.ask("take_over", str(last.name))
    assert int(text_of(answer)) > 0
    asked = [event for event in one.sent if isinstance(event, SendUnicast)]
    assert len({event.peer for event in asked}) == INQUIRY_PEERS
    assert name_of(last.number) not in {event.peer for event in asked}
    for event in asked:
        assert event.data[0] == wire.RING_UPDATE
        state = wire.decode_state(event.data[1:])
        assert (state.paxos, state.ring) == ({}, None)
