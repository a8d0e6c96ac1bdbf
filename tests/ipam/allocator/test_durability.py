"""Tests that the allocator stores each change before announcing it, and rolls back if it cannot."""

from __future__ import annotations

import pytest

from tests.ipam.cluster import InMemoryCluster, InMemoryIpamHost, alone, name_of, text_of
from tests.ipam.shapes import free_boundaries
from weftnet.base.errors import LocalProtocolError, NotStoredError
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr, Range, parse_address
from weftnet.ipam.allocator.allocator import TICK_S, Allocator
from weftnet.ipam.events import Broadcast, Event, SendUnicast
from weftnet.ipam.store import Allocation, Identity, IpamChange


def test_results_wait_for_the_commit() -> None:
    host = alone()
    host.allocate("z")
    first = host.submit("allocate", "a", None)
    change = host.core.take_change()
    assert change is not None
    assert [one.ident for one in change.allocations] == ["a"]
    before = host.core.encode_state()
    assert host.core.take_events() == []
    assert not first.is_done
    second = host.submit("allocate", "b", None)
    with pytest.raises(LocalProtocolError):
        host.core.take_change()
    host.core.committed()
    assert host.core.take_events() == [first]
    assert (first.is_done, second.is_done) == (True, False)
    assert host.core.encode_state() != before
    host.cluster.settle()
    assert text_of(second) == "10.32.0.3/26"


def test_full_disk_rolls_back_and_the_allocator_continues() -> None:
    host = alone()
    host.allocate("z")
    state = host.core.context.state
    before = (list(state.ring.entries), free_boundaries(state.space), list(state.allocations))
    new = host.submit("allocate", "a", None)
    lookup = host.submit("lookup", "z", None)
    again = host.submit("allocate", "z", None)
    outside = host.submit("allocate", "q", Cidr.parse("10.40.0.0/24"))
    assert host.core.take_change() is not None
    delete = host.submit("delete", "z")
    host.core.rollback("disk full")
    assert host.core.take_events() == [new, lookup, again, outside, delete]
    assert text_of(new) == "NotStoredError: allocations cannot be stored: disk full"
    assert lookup.result() == (Cidr.parse("10.32.0.1/26"),)
    assert again.result() == Cidr.parse("10.32.0.1/26")
    assert "out of bounds" in text_of(outside)
    assert isinstance(delete.error, NotStoredError)
    assert (
        list(state.ring.entries),
        free_boundaries(state.space),
        list(state.allocations),
    ) == before
    assert host.core.take_change() is None
    assert host.allocate("a") == "10.32.0.2/26"


def test_results_that_rest_on_a_failed_change_are_computed_again() -> None:
    host = alone()
    host.allocate("z")
    new, again = (host.submit("allocate", "a", None) for _ in range(2))
    lookup = host.submit("lookup", "a", None)
    assert step_on_a_full_disk(host) == [new, lookup]
    assert lookup.result() == ()
    host.cluster.pass_time(TICK_S)
    assert again.result() == dict(host.owned())["a"][0]


def test_a_ring_that_cannot_be_stored_is_tried_again() -> None:
    cluster = InMemoryCluster(1)
    (host,) = cluster.hosts
    request = host.submit("allocate", "a", None)
    assert host.core.take_change() is not None
    host.core.rollback("disk full")
    assert request in host.core.take_events()
    assert isinstance(request.error, NotStoredError)
    assert host.core.status().entries == ()
    assert host.allocate("b") == "10.32.0.1/26"


def test_restart_gives_the_same_addresses() -> None:
    host = alone()
    host.allocate("a")
    host.allocate("b", "10.32.0.16/28")
    host.claim("c", "192.168.0.1/24")
    version = host.store.load().entries[0].version
    host.restart()
    assert host.allocate("a") == "10.32.0.1/26"
    assert host.allocate("b", "10.32.0.16/28") == "10.32.0.17/28"
    assert host.allocate("d") == "10.32.0.2/26"
    assert host.store.load().entries[0].version >= version


def test_another_range_or_name_starts_afresh() -> None:
    host = alone()
    host.allocate("a")
    stored = host.store.load()
    assert stored.identity is not None
    for other in (
        Identity(name_of(9), stored.identity.universe),
        Identity(host.name, Range(0, 4096)),
    ):
        host.store.commit(IpamChange(identity=other))
        host.restart()
        assert "starting afresh" in host.notices[-1]
        assert host.owned() == []
        assert host.store.load().allocations == ()


def test_address_in_use_by_another_ident_is_logged() -> None:
    host = InMemoryCluster(1).hosts[0]
    host.allocate("a")
    (held,) = host.store.load().allocations
    host.restart(Allocation(held.addr, held.prefix_len, "b", True))
    assert host.notices[-1] == "10.32.0.1, recorded for a, is in use by b"


def test_addresses_in_use_survive_a_lost_database() -> None:
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    one.allocate("a")
    two.allocate("b")
    two.store = type(two.store)()
    cluster.lose(2)
    two.restart(Allocation(parse_address("10.32.0.32"), 26, "b", True))
    assert two.allocate("c") == ""
    waiting = two.last()
    cluster.lose()
    cluster.gossip()
    cluster.pass_time(10)
    assert text_of(waiting) == "10.32.0.33/26"
    assert dict(two.owned())["b"] == (Cidr.parse("10.32.0.32/26"),)


def step_on_a_full_disk(host: InMemoryIpamHost) -> list[Event]:
    if host.core.take_change() is not None:
        host.core.rollback("disk full")
    return host.core.take_events()


def test_a_full_disk_does_not_keep_a_node_from_relaying_the_pieces_of_others() -> None:
    cluster = InMemoryCluster(3)
    full, donor, other = cluster.hosts
    full.allocate("a")
    stored = full.store.load().entries
    cluster.lose(1)
    assert other.claim("b", str(Cidr(stored[1].token + 3, 26))) == "ok"
    full.submit("allocate", "refused", None)
    full.core.on_broadcast(donor.name, donor.core.encode_state(), cluster.now)
    assert Broadcast(donor.name) in step_on_a_full_disk(full)
    sent = wire.decode_state(full.core.encode_state()).ring
    assert sent is not None
    assert sent.entries == (stored[0], *donor.durable_ring[1:]) != stored
    cluster.pass_time(TICK_S)  # the disk has room again
    assert full.store.load().entries == sent.entries


def test_a_donation_that_was_not_stored_is_not_shown() -> None:
    """The node owns the same before and after, since it passes on a piece that it has just got."""
    cluster = InMemoryCluster(3)
    full, donor, other = cluster.hosts
    full.allocate("a")
    before = full.durable_ring
    addr = before[1].token + 3
    request = wire.encode_space_request(Range(addr, addr + 1))
    donor.core.on_unicast(full.name, request, cluster.now)
    donor.step()
    full.core.on_gossip(donor.core.encode_state(), cluster.now)
    full.core.on_unicast(other.name, request, cluster.now)
    assert full.core.context.state.ring.owner(addr) == int(other.name)
    assert step_on_a_full_disk(full) == []
    assert full.durable_ring == before


def test_after_a_start_on_a_full_disk_only_changes_fail() -> None:
    cluster = InMemoryCluster(2)
    host, peer = cluster.hosts
    host.allocate("stored")
    core = host.core = Allocator(host.core.options, cluster.now, host.core.context.rng)
    found = Allocation(parse_address("10.32.0.9"), 26, "found", True)
    core.restore(host.store.load(), [found], cluster.now)
    step_on_a_full_disk(host)
    core.on_unicast(peer.name, wire.encode_inquiry(1, {}), cluster.now)
    request = host.submit("allocate", "found", None)
    ring, result = step_on_a_full_disk(host)
    assert ring == SendUnicast(peer.name, wire.encode_ring_update(core.encode_state()))
    assert result is request
    assert request.result() == Cidr(found.addr, 26)
    cluster.pass_time(TICK_S)
    assert found in host.store.load().allocations


def test_the_address_of_a_dead_container_is_freed_once_the_disk_has_space() -> None:
    host = alone()
    cluster, retention_s = host.cluster, host.core.options.dead_retention_s
    for ident in ("dead", "returning"):
        host.allocate(ident, is_container=True)
        host.core.lifecycle.died(ident, cluster.now)
    cluster.now += retention_s
    host.core.timeout(cluster.now)
    step_on_a_full_disk(host)
    host.allocate("returning", "10.32.0.32/27", is_container=True)
    cluster.pass_time(retention_s)
    assert {one.ident for one in host.store.load().allocations} == {"returning"}
