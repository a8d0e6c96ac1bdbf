"""Tests of situations that were seen with real Weave Net peers.

They include denied claims, time-outs, and space that another peer has taken over meanwhile.
"""

from __future__ import annotations

from tests.ipam.cluster import done, text_of
from tests.ipam.memory_store import MemoryStore
from tests.sim.ipam.net import SimulatedIpamNet
from tests.sim.ipam.node import Faults, SimulatedIpamNode, name_of
from weftnet.base.errors import ClaimConflictError
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocator.donations import LOG_INTERVAL_S
from weftnet.ipam.allocator.hold_down import HOLD_DOWN_S
from weftnet.ipam.allocator.peer_states import REFUSAL_S
from weftnet.ipam.events import Notice
from weftnet.ipam.options import Mode
from weftnet.ipam.ring.ring import TAKEOVER_STEP

US, HEIR, THIRD = (int(name_of(number)) for number in (1, 2, 3))
WHOLE = Range(0x0A000000, 0x0A000100)


def _net(
    count: int = 2, universe: str = "10.32.0.0/26"
) -> tuple[SimulatedIpamNet, list[SimulatedIpamNode]]:
    """Return nodes that share a ring and know each other."""
    net = SimulatedIpamNet(1, universe)
    numbers = range(1, count + 1)
    nodes = net.add(*numbers, mode=Mode.SEED, seeds=tuple(map(name_of, numbers)))
    net.start()
    for node in nodes:
        node.ask("prime")
    net.run(2.0)
    assert net.converged()
    return net, nodes


def _allocate(net: SimulatedIpamNet, node: SimulatedIpamNode, ident: str) -> int:
    node.allocate(ident)
    net.run(1.0)
    return node.promised[ident]


# --- claims that may not fail --------------------------------------------------------------------


def test_owner_can_deny_a_claim_with_no_error_on_unknown() -> None:
    net, (one, two) = _net()
    addr = _allocate(net, one, "c")
    request = two.ask("claim", "k", Cidr(addr, 26), no_error_on_unknown=True)
    net.run(1.0)
    answer = done(request)
    assert isinstance(answer.error, ClaimConflictError)
    assert str(answer.error) == (
        f"address {Cidr(addr, 26)} is owned by other peer {one.name} (host1) - it is in use there"
    )
    assert not two.held()
    free = two.ask("claim", "k", Cidr(addr + 1, 26), no_error_on_unknown=True)
    net.run(1.0)
    assert text_of(free) == "ok"
    assert not two.core.context.state.unconfirmed


def test_no_error_on_unknown_skips_an_unreachable_owner() -> None:
    net, (one, two) = _net()
    addr = _allocate(net, one, "c")
    one.crash()
    net.run(1.0)
    request = two.ask("claim", "k", Cidr(addr, 26), no_error_on_unknown=True)
    net.run(1.0)
    assert text_of(request) == "ok"
    assert list(two.core.context.state.unconfirmed) == [addr]
    one.start()
    net.run(40.0)
    (line,) = two.core.status().conflicts
    assert line.startswith(f"10.32.0.1 of k is in use at {one.name}(host1), too; ")


def test_no_error_on_unknown_times_out_on_a_silent_owner() -> None:
    net, (one, two) = _net()
    addr = _allocate(net, one, "c")
    net.faults = Faults(loss=1.0)
    request = two.ask("claim", "k", Cidr(addr, 26), no_error_on_unknown=True)
    net.run(1.0)
    assert not request.is_done
    net.run(12.0)
    assert text_of(request) == "ok"
    assert list(two.core.context.state.unconfirmed) == [addr]


def test_no_error_on_unknown_needs_no_ring() -> None:
    net = SimulatedIpamNet(1)
    (one,) = net.add(1, expected=3)
    net.start()
    request = one.ask("claim", "k", Cidr.parse("10.32.0.7/26"), no_error_on_unknown=True)
    net.run(1.0)
    assert text_of(request) == "ok"
    assert one.core.status().text.startswith("awaiting consensus")


def test_claim_before_the_ring_gets_the_address() -> None:
    net = SimulatedIpamNet(1, "10.32.0.0/26")
    one, two = net.add(1, 2, expected=2)
    net.start()
    two.ask("prime")
    net.run(2.0)
    one.crash()
    one.store = MemoryStore()
    net.faults = Faults(loss=1.0)
    one.start()
    where = two.core.context.state.ring.owned_joined(US)[0]
    first = Range(where.start, where.start + 1)
    one.core.on_unicast(two.name, wire.encode_space_request(first), one.now)
    assert not one.core.context.state.ring
    net.faults = Faults()
    one.core.on_unicast(two.name, bytes((wire.RING_UPDATE,)) + two.state(), one.now)
    one.step()
    assert _allocate(net, one, "c") != first.start
    assert one.core.context.state.ring.owner(first.start) == HEIR


# --- coming back ---------------------------------------------------------------------------------


def test_peer_taken_over_before_its_updates_arrived_rejoins() -> None:
    net, (one, two, _) = _net(3)
    net.faults = Faults(loss=1.0)
    for number in range(3):  # raises versions that no peer receives
        _allocate(net, two, f"c{number}")
    two.crash()
    net.faults = Faults()
    net.run(1.0)
    one.ask("take_over", str(two.name))
    net.run(1.0)
    kept = dict(two.promised)
    two.start()
    net.settle()
    assert two.promised == kept
    assert not two.refused


def test_peer_with_versions_above_the_take_over_keeps_its_space() -> None:
    net, (one, two, _) = _net(3, "10.32.0.0/24")
    net.faults = Faults(loss=1.0)
    for number in range(TAKEOVER_STEP + 20):
        _allocate(net, two, f"c{number}")
        two.delete(f"c{number}")
    two.crash()
    net.faults = Faults()
    net.run(1.0)
    one.ask("take_over", str(two.name))
    net.run(1.0)
    for number in range(150):
        one.allocate(f"k{number}")  # more than it owned alone
    net.run(HOLD_DOWN_S + 1.0)
    kept = dict(one.promised)
    two.start()
    net.settle()
    assert one.promised == kept
    assert len(kept) == 150


def test_taken_over_space_may_have_been_split() -> None:
    net, (one, two, three) = _net(3, "10.32.0.0/28")
    held = {_allocate(net, two, f"c{number}") for number in range(3)}
    two.crash()
    net.run(1.0)
    one.ask("take_over", str(two.name))
    net.run(1.0)
    # three is granted parts of it
    for addr in sorted(held)[1:]:
        three.ask("claim", f"k{addr}", Cidr(addr, 28))
    net.run(10.0)
    assert three.has_ring
    two.promised = {"c0": min(held)}  # the other containers have ended
    two.start()
    two.reconcile()
    assert net.run_until(net.converged, 60.0), net.describe()
    assert two.core.status().conflicts == ()
    assert not two.refused


def test_node_with_an_old_state_file_accepts_its_donations() -> None:
    """It used the space meanwhile; its containers keep their addresses, except for new ones."""
    net, (one, two, _) = _net(3, "10.32.0.0/28")
    old = one.copy_disk()
    for number in range(8):  # more than it owns: it is given some by the others
        _allocate(net, two, f"c{number}")
    one.crash()
    one.store = old
    one.forget()
    net.part({1}, {2, 3})
    one.start()
    net.run(one.core.options.stale_s + 1.0)
    for number in range(7):
        one.allocate(f"k{number}")
    net.run(1.0)
    assert len(one.promised) == 7
    net.heal()
    assert net.run_until(net.converged, 60.0), net.describe()
    net.run(30.0)
    assert not one.refused
    assert not two.refused
    doubles = set(one.promised.values()) & set(two.promised.values())
    assert doubles  # allocated while no peer could object
    for node, other in ((one, two), (two, one)):
        lines = node.core.status().conflicts
        assert len(lines) == len(doubles)
        assert all(f"in use at {other.name}(host{other.number})" in line for line in lines)


def test_dead_owner_keeps_its_nickname_from_the_topology() -> None:
    net, (one, two) = _net()
    one.core.context.peers._gossiped.clear()
    two.crash()
    net.run(1.0)
    one.core.peers_gone([two.name], net.now)
    request = one.ask("take_over", "host2")
    net.run(1.0)
    assert done(request).result() == 32


# --- what the operator sees ----------------------------------------------------------------------


def _two_clusters(net: SimulatedIpamNet) -> list[SimulatedIpamNode]:
    """Two hosts and two, each with a container on every host; then they are connected."""
    for pair in ((1, 2), (3, 4)):
        net.add(*pair, mode=Mode.SEED, seeds=tuple(map(name_of, pair)), stale_s=0.0)
    net.part({1, 2}, {3, 4})
    net.start()
    nodes = list(net.nodes.values())
    for node in nodes:
        _allocate(net, node, f"c{node.number}")
    return nodes


def test_refused_ring_is_logged_once_and_shown_until_fixed() -> None:
    net = SimulatedIpamNet(1)
    one, two, three, four = _two_clusters(net)
    announced: list[str] = []
    act = one._act
    one._act = lambda event: (  # type: ignore[method-assign]
        announced.append(event.text) if isinstance(event, Notice) else act(event)
    )
    net.heal()
    net.run(3 * REFUSAL_S)
    (line,) = one.core.status().refusals
    assert "seeded by different peers" in line
    assert "(host3)" in line
    assert "'weft launch' with a host of the other side" in line
    assert one.refused > 10
    assert announced == [line]
    for node in (three, four):  # the remedy: these two start afresh, with their containers
        node.crash()
        node.store = MemoryStore()
        node.forget()
    for node in (three, four):
        node.options = {}
        node.start()
    assert net.run_until(net.converged, 60.0), net.describe()
    assert net.run_until(lambda: not one.core.status().refusals, REFUSAL_S / 3)
    assert two.promised


def test_hosts_that_seeded_alone_become_one_cluster() -> None:
    """Their containers keep their addresses; both name the one that both use."""
    net = SimulatedIpamNet(1)
    for number in (1, 2, 3):
        net.add(number, mode=Mode.SEED, seeds=(name_of(number),))
    net.part({1}, {2}, {3})
    net.start()
    nodes = list(net.nodes.values())
    for node in nodes:
        for count in range(node.number):
            _allocate(net, node, f"c{node.number}.{count}")
    before = [dict(node.promised) for node in nodes]
    net.heal()
    assert net.run_until(net.converged, 60.0), net.describe()
    net.run(30.0)
    assert [node.promised for node in nodes] == before
    for node in nodes:
        lines = node.core.status().conflicts
        assert any("10.32.0.1 of" in line for line in lines)
        assert node.core.status().refusals == ()
    late = {_allocate(net, node, "late") for node in nodes}
    assert len(late - {addr for held in before for addr in held.values()}) == 3


def test_exhaustion_is_logged_periodically() -> None:
    net, (one, two) = _net(2, "10.32.0.0/29")
    announced: list[float] = []
    act = one._act
    one._act = lambda event: (  # type: ignore[method-assign]
        announced.append(net.now) if isinstance(event, Notice) else act(event)
    )
    for number in range(6):
        _allocate(net, (one, two)[number % 2], f"c{number}")
    one.allocate("late")
    for number in range(30):  # what two frees is soon taken again
        two.delete(min(two.promised))
        two.allocate(f"d{number}")
        net.run(4.0)
    assert 1 <= len(announced) <= 1 + 120 / LOG_INTERVAL_S
