"""Tests of what happens to the addresses of peers that die, leave or are taken over."""

from __future__ import annotations

import pytest

from tests.ipam.cluster import CANCELLED, InMemoryCluster, alone, done, name_of, text_of
from tests.ipam.memory_store import MemoryStore
from tests.ipam.shapes import owned_ranges
from tests.sim.ipam.net import SimulatedIpamNet
from tests.sim.ipam.node import Faults
from tests.sim.ipam.node import name_of as node_name
from weftnet.base.names import PeerName
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocator.hold_down import HOLD_DOWN_S
from weftnet.ipam.allocator.lifecycle import DEPARTURE_S, LEAVING_S
from weftnet.ipam.allocator.peers import PeerRegistry
from weftnet.ipam.events import SendUnicast
from weftnet.ipam.options import KnownPeer, Mode
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.status import AllocatorState
from weftnet.ipam.store import Allocation, RingEntry
from weftnet.ipam.wire import GossipState


def test_takeover_frees_space_everywhere() -> None:
    cluster = InMemoryCluster(3, "10.32.0.0/22")
    one = cluster.hosts[0]
    for host in cluster.hosts:
        host.allocate("a")
    one.ask("delete", "a")
    assert one.ask("take_over", "host2") is None
    cluster.pass_time(DEPARTURE_S)
    assert "host2 is reachable" in text_of(one.last())
    cluster.lose(2, 3)
    assert sum(not share.reachable for share in cluster.hosts[0].core.status().shares) == 2
    before = one.core.context.state.space.free_in(cluster.universe.range)
    gained = [one.ask("take_over", name) for name in ("host2", "host3")]
    total = sum(int(answer.value) for answer in gained if answer and isinstance(answer.value, int))
    assert total == 1024 - before
    assert text_of(one.ask("take_over", "host9")) == "0"
    assert text_of(one.ask("take_over", "host1")) == "0"
    assert one.core.context.state.space.free_in(cluster.universe.range) == 1024


def test_take_over_waits_for_a_dead_peer_to_leave_the_topology() -> None:
    """Operators remove a dead host at once, and it leaves the topology a second later."""
    cluster = InMemoryCluster(3)
    one = cluster.hosts[0]
    for host in cluster.hosts:
        host.allocate("a")
    assert one.ask("take_over", "host2") is None
    cluster.lose(2)
    gained = done(one.last()).result()
    assert isinstance(gained, int)
    assert gained > 0


def test_claims_are_served_while_a_later_hold_down_lasts() -> None:
    """Host 2 has a container of host 3, as after a change of name, and its list is lost."""
    cluster = InMemoryCluster(4)
    one, two, three, four = cluster.hosts
    used = three.allocate("a")
    four.allocate("a")  # gives host 4 space to hold down
    cluster.lose(3, 4)
    two.restart(Allocation(*Cidr.parse(used), "a", True))
    cluster.lose(3, 4)  # gives the restarted host the topology
    cluster.pass_time(1)
    one.ask("take_over", "host3")
    cluster.pass_time(2)
    one.ask("take_over", "host4")
    cluster.pass_time(HOLD_DOWN_S - 2)
    assert one.claim("b", used).endswith("(host2) - it is in use there")


def test_an_ambiguous_nickname_is_refused() -> None:
    cluster = InMemoryCluster(2, mode=Mode.SEED, seeds=tuple(map(name_of, (1, 8, 9))))
    one = cluster.hosts[0]
    one.allocate("a")
    nicks = {int(name_of(8)): "host9", int(name_of(9)): "host9"}
    one.core.on_gossip(wire.encode_state(GossipState(1, nicks, {})), 1.0)
    assert "several peers" in text_of(one.ask("take_over", "host9"))


def test_gossip_cannot_rename_a_dead_peer() -> None:
    cluster = InMemoryCluster(3, mode=Mode.SEED, seeds=tuple(map(name_of, (1, 2, 3))))
    one = cluster.hosts[0]
    one.allocate("a")
    cluster.lose(2, 3)
    swapped = {int(name_of(2)): "host3", int(name_of(3)): "host2"}
    one.core.on_gossip(wire.encode_state(GossipState(1, swapped, {})), 1.0)
    nicks = {share.peer: share.nick for share in one.core.status().shares}
    assert nicks == {name_of(number): f"host{number}" for number in (1, 2, 3)}
    assert text_of(one.ask("take_over", "host3")) == "16"
    owners = {entry.peer for entry in one.core.context.state.ring.entries}
    assert owners == {int(name_of(1)), int(name_of(2))}


@pytest.mark.parametrize("order", ["gone empty", "empty gone", "empty gone empty"])
def test_a_dead_owner_is_removed_by_its_nickname(order: str) -> None:
    """This works even if a peer that knows only its name gossips an empty nickname meanwhile."""
    cluster = InMemoryCluster(2, mode=Mode.SEED, seeds=(name_of(1), name_of(2)))
    one = cluster.hosts[0]
    for step in order.split():
        if step == "gone":
            cluster.lose(2)
        else:
            unnamed = GossipState(1, {int(name_of(2)): ""}, {})
            one.core.on_gossip(wire.encode_state(unnamed), cluster.now)
    assert text_of(one.ask("take_over", "host2")) == "32"


def test_nicknames_of_the_topology_win() -> None:
    cluster = InMemoryCluster(3)
    one = cluster.hosts[0]
    one.allocate("a")
    nicks = {int(name_of(2)): "host3", int(name_of(1)): "host3"}
    one.core.on_gossip(wire.encode_state(GossipState(1, nicks, {})), 1.0)
    assert {share.nick for share in one.core.status().shares} == {"host1", "host2"}


def test_choice_of_the_heir() -> None:
    """docs/protocol/addresses.md#leaving: reachable owners, reachable participants, owners,
    anybody.
    """
    us, owner, second, other = (int(name_of(number)) for number in range(1, 5))
    registry = PeerRegistry(us, "host1", 1, lambda _: "")
    whole = Range(0, 256)
    ring = Ring(
        whole,
        us,
        [RingEntry(0, us, 0, 0), RingEntry(64, owner, 0, 0), RingEntry(128, second, 0, 0)],
    )
    assert registry.heir(Ring(whole, us, [RingEntry(0, us, 0, 0)]).heir) == 0
    assert registry.heir(ring.heir) == owner
    registry.learn({other: "host4"})
    assert registry.heir(Ring(whole, us, [RingEntry(0, us, 0, 0)]).heir) == other
    assert registry.heir(ring.heir) == owner
    registry.set_topology([KnownPeer(PeerName.from_int(other), "host4", 4)], set())
    assert registry.heir(ring.heir) == other
    registry.set_topology(
        [KnownPeer(PeerName.from_int(each), "", 4) for each in (other, second)], set()
    )
    assert registry.heir(ring.heir) == second


def test_shutdown_leaves_everything_to_an_heir() -> None:
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    one.allocate("a")
    assert one.leave() == "ok"
    assert two.core.context.state.space.free_in(cluster.universe.range) == 64
    assert one.allocate("b").startswith(CANCELLED)
    assert text_of(one.ask("prime")) == "ok"
    assert one.core.status().state is AllocatorState.STOPPED


def test_drained_node_stays_drained_until_resumed() -> None:
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    one.allocate("a")
    one.ask("shutdown", persistent=True)
    cluster.pass_time(LEAVING_S)
    for _ in range(2):
        one.restart()
        cluster.topology()
        cluster.gossip()
        assert one.allocate("b").startswith(CANCELLED)
        assert two.core.context.state.space.free_in(cluster.universe.range) == 64
    assert text_of(one.ask("resume")) == "ok"
    assert one.allocate("b").startswith("10.")
    one.restart()
    cluster.topology()
    assert one.core.status().state is not AllocatorState.STOPPED


def test_live_peer_that_was_taken_over_may_inherit() -> None:
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    one.allocate("a")
    assert text_of(one.ask("take_over", "host2", force=True)) == "32"
    one.leave()
    assert two.core.context.state.space.free_in(cluster.universe.range) == 64


def test_request_to_a_departed_node_reveals_its_heir() -> None:
    """The peer may not know yet: the broadcast was lost, or crossed its request."""
    cluster = InMemoryCluster(3)
    one, two, three = cluster.hosts
    one.allocate("a")
    one.leave()
    one.sent.clear()
    asked = cluster.universe.range
    one.core.on_unicast(three.name, wire.encode_space_request(asked), cluster.now)
    update = wire.encode_ring_update(one.core.encode_state())
    assert one.step() == [
        SendUnicast(three.name, wire.encode_denial(asked)),
        SendUnicast(three.name, update),
    ]
    ring = wire.decode_state(update[1:]).ring
    assert ring is not None
    assert ring.entries[0][:2] == (asked.start, int(two.name))


def test_space_received_after_leaving_is_handed_on() -> None:
    cluster = InMemoryCluster(3)
    one, two, three = cluster.hosts
    one.allocate("a")
    one.leave()
    state = two.core.context.state
    granted = Range(0x0A200010, 0x0A200018)
    state.grant(granted, int(one.name))
    cluster.settle()
    cluster.gossip()
    one.core.on_unicast(three.name, wire.encode_space_request(granted), cluster.now)
    cluster.settle()
    assert three.core.context.state.ring.owner(granted.end - 1) == int(three.name)


def test_a_reset_of_all_in_turn_loses_no_space() -> None:
    cluster = InMemoryCluster(3)
    for host in cluster.hosts:
        host.allocate("a")
    for host in cluster.hosts:
        assert host.leave() == "ok"
        host.store = MemoryStore()
        host.restart()
        cluster.topology()
        cluster.gossip()
        assert host.allocate("b") != ""
        states = [one.core.context.state for one in cluster.hosts]
        owned = sum(run.size for state in states for run in owned_ranges(state.space))
        assert owned == cluster.universe.size


def test_nodes_that_leave_together_do_not_inherit_from_each_other() -> None:
    net = SimulatedIpamNet(1)
    numbers = range(1, 6)
    nodes = net.add(*numbers, mode=Mode.SEED, seeds=tuple(map(node_name, numbers)))
    net.faults = Faults(delay_s=0.2)
    net.start()
    net.run(3.0)
    for node in nodes[:4]:
        node.ask("shutdown")
    net.run(2 * LEAVING_S)
    assert {entry.peer for entry in nodes[4].entries()} == {int(nodes[4].name)}


def test_space_is_handed_on_if_a_leave_announcement_is_lost() -> None:
    cluster = InMemoryCluster(3)
    one, two, three = cluster.hosts
    one.allocate("a")
    for host in (one, two):
        host.core.context.peers.leaves = lambda peer: None  # type: ignore[method-assign]
    requests = [host.ask("shutdown") for host in (one, two)]
    assert requests == [None, None]
    cluster.pass_time(LEAVING_S)
    assert three.core.context.state.space.free_in(cluster.universe.range) == 64


def test_shutdown_without_an_heir_is_silent() -> None:
    host = alone()
    host.allocate("a")
    host.sent.clear()
    host.leave()
    assert host.sent == []
    assert host.allocate("b").startswith(CANCELLED)


# --- conflicts -----------------------------------------------------------------------------------


def test_live_peer_that_was_taken_over_yields_and_claims_back() -> None:
    """#1962, #3310: in Weave it refuses every connection until its store is deleted."""
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    one.allocate("a")
    assert two.allocate("b") == "10.32.0.32/26"
    cluster.lose(2)
    one.ask("take_over", "host2")
    cluster.lose()
    cluster.gossip()
    cluster.gossip()
    cluster.pass_time(30)
    state = two.core.context.state
    assert not state.unconfirmed
    assert state.ring.owned(state.peer) == [Range(0x0A200020, 0x0A200021)]
    assert two.allocate("b") == "10.32.0.32/26"
    assert any("Received update for IP range I own" in text for text in two.notices)
    rings = [[e[:3] for e in host.core.context.state.ring.entries] for host in cluster.hosts]
    assert rings[0] == rings[1]


def test_an_unused_range_is_given_up_without_a_crash() -> None:
    """H6: Weave's process ends here."""
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    one.allocate("a")
    cluster.lose(2)
    one.ask("take_over", "host2")
    cluster.lose()
    cluster.gossip()
    assert owned_ranges(two.core.context.state.space) == []
    assert two.notices == [f"addresses of this node now belong to {one.name}(host1): 10.32.0.32/27"]
    assert two.allocate("b") != ""


def test_no_nickname_shadows_a_peer_name() -> None:
    cluster = InMemoryCluster(2, mode=Mode.SEED, seeds=tuple(map(name_of, (1, 8, 9))))
    one = cluster.hosts[0]
    one.allocate("a")
    nicks = {int(name_of(9)): str(name_of(8))}
    one.core.on_gossip(wire.encode_state(GossipState(1, nicks, {})), 1.0)
    one.ask("take_over", str(name_of(8)))
    cluster.pass_time(4)
    assert {share.peer for share in one.core.status().shares} == {name_of(1), name_of(9)}
