"""Tests of requests to allocate, claim and free addresses, including Weave Net's test cases."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ipam.cluster import CANCELLED, InMemoryCluster, alone, gossip, name_of, text_of
from weftnet.ipam import wire
from weftnet.ipam.address import Cidr, Range, parse_address
from weftnet.ipam.events import SendUnicast
from weftnet.ipam.options import Mode
from weftnet.ipam.status import AllocatorState
from weftnet.ipam.store import RingEntry

# --- allocate, lookup, free ----------------------------------------------------------------------


def test_two_subnets_and_reuse() -> None:
    host = alone("10.32.0.0/26")
    one, two = "10.32.0.0/28", "10.32.0.32/28"
    assert host.allocate("a", one) == "10.32.0.1/28"
    assert host.allocate("a", two) == "10.32.0.33/28"
    assert host.allocate("a", one) == "10.32.0.1/28"
    assert host.allocate("b", one) == "10.32.0.2/28"
    assert text_of(host.ask("delete", "a")) == "ok"
    assert host.allocate("c", one) == "10.32.0.1/28"
    assert text_of(host.ask("lookup", "a", None)) == "()"


def test_edges_of_the_asked_subnet_only() -> None:
    host = alone("10.0.0.0/8")
    assert host.allocate("a", "10.0.3.8/29") == "10.0.3.9/29"
    assert host.allocate("a", "10.2.0.0/16") == "10.2.0.1/16"
    found = host.ask("lookup", "a", None)
    assert found is not None
    assert found.value == (Cidr.parse("10.0.3.9/29"), Cidr.parse("10.2.0.1/16"))


def test_a_full_subnet_waits_for_an_address() -> None:
    host = alone()
    assert [host.allocate(c, "10.32.0.0/30") for c in "ab"] == ["10.32.0.1/30", "10.32.0.2/30"]
    assert host.allocate("c", "10.32.0.0/30") == ""
    waiting = host.last()
    assert host.core.status().state is AllocatorState.WAITING
    assert text_of(host.ask("free", "a", parse_address("10.32.0.1"))) == "ok"
    assert text_of(waiting) == "10.32.0.1/30"


def test_repeated_request_succeeds_although_others_wait() -> None:
    """A caller that retries gets its address, although other requests are queued before it."""
    host = alone("10.32.0.0/29")
    for number in range(6):
        assert host.allocate(f"c{number}") != ""
    asked = []
    for ident in ("first", "second", "first"):
        assert host.allocate(ident) == ""
        asked.append(host.last())
    host.ask("delete", "c3")
    assert [text_of(one) for one in asked] == ["10.32.0.4/29", "", "10.32.0.4/29"]


def test_anonymous_allocations() -> None:
    host = alone()
    assert host.allocate("_") == "10.32.0.1/26"
    assert host.allocate("_") == "10.32.0.2/26"
    assert dict(host.owned())["10.32.0.2"] == (Cidr.parse("10.32.0.2/26"),)
    assert text_of(host.ask("delete", "10.32.0.1")) == "ok"


def test_texts_of_errors() -> None:
    host = alone("10.32.0.0/16")
    assert host.allocate("a", "10.40.0.0/24") == (
        "OutOfBoundsError: range 10.40.0.0/24 out of bounds: 10.32.0.0/16"
    )
    addr = parse_address("10.32.7.0")
    assert text_of(host.ask("free", "abc", addr)) == (
        "NotHeldError: Free: address 10.32.7.0 not found for abc"
    )
    assert text_of(host.ask("delete", "none")) == "NotHeldError: Delete: no addresses for none"
    assert host.allocate("x" * 70_000).startswith("AllocationError")


def test_freed_address_is_quarantined() -> None:
    cluster = InMemoryCluster(1, "10.32.0.0/29", reuse_delay_s=60.0)
    (host,) = cluster.hosts
    assert host.allocate("a") == "10.32.0.1/29"
    host.ask("delete", "a")
    assert host.allocate("b") == "10.32.0.2/29"
    cluster.pass_time(61)
    assert host.allocate("c") == "10.32.0.1/29"


def test_a_deadline() -> None:
    cluster = InMemoryCluster(2)
    cluster.lose(2)
    host = cluster.hosts[0]
    assert host.allocate("a", timeout_s=3) == ""
    waiting = host.last()
    cluster.pass_time(4)
    assert text_of(waiting) == ("NoAddressError: gave up waiting for the ring to be initialised")
    assert host.core.status().pending_allocates == ()


# --- claims --------------------------------------------------------------------------------------


def test_claims_of_own_addresses() -> None:
    host = alone("10.32.0.0/16")
    assert host.claim("claimer", "10.32.0.77/16") == "ok"
    assert host.claim("claimer", "10.32.0.77/16") == "ok"
    assert host.claim("_", "10.32.0.77/16") == "ok"
    assert host.claim("other", "10.32.0.77/16") == (
        "ClaimConflictError: address 10.32.0.77/16 is already owned by claimer"
    )
    assert host.claim("_", "10.32.0.78/16") == "ok"
    assert "already in use" in host.claim("x", "10.32.0.78/16")
    assert host.claim("other", "10.32.0.0/16") == "ok"


def test_claims_outside_the_range() -> None:
    host = alone("10.32.0.0/16")
    assert host.claim("other", "192.168.9.9/24") == "ok"
    assert host.claim("other", "192.168.9.9/24") == "ok"
    assert "already in use" in host.claim("x", "192.168.9.9/24")
    assert host.claim("_", "192.168.9.9/24") == "ok"
    assert host.claim("_", "192.168.9.10/24") == "ok"
    assert host.allocate("_") == "10.32.0.1/16"
    # that of a container that is dead may be moved
    assert host.claim("gone", "192.168.9.11/24", is_container=True) == "ok"
    host.core.lifecycle.died("gone", 1.0)
    assert host.claim("x", "192.168.9.11/24") == "ok"


def test_a_claim_before_there_is_a_ring() -> None:
    cluster = InMemoryCluster(2)
    cluster.lose(2)
    host = cluster.hosts[0]
    assert host.claim("a", "10.32.0.5/26") == ""
    assert host.claim("b", "10.32.0.40/26", no_error_on_unknown=True) == "ok"
    assert host.allocate("b") == "10.32.0.40/26"
    cluster.lose()
    cluster.pass_time(20)
    assert dict(host.owned())["a"] == (Cidr.parse("10.32.0.5/26"),)
    # it was the other peer's, and has been claimed from it
    ring = host.core.context.state.ring
    assert ring.owner(parse_address("10.32.0.40")) == int(host.name)
    assert not host.core.context.state.unconfirmed


def test_an_address_claimed_on_two_hosts_before_they_met() -> None:
    """The owner keeps the address; the other host is warned, and both refuse other idents."""
    cluster = InMemoryCluster(2)
    cluster.announces_outside = True
    one, two = cluster.hosts
    cluster.lose(2)
    for host in cluster.hosts:
        assert host.claim(f"c{host.number}", "10.32.0.5/26", no_error_on_unknown=True) == "ok"
    cluster.lose()
    cluster.pass_time(30)
    assert not one.core.context.state.unconfirmed
    for host, other in ((one, two), (two, one)):
        (line,) = host.core.status().conflicts
        where = f"{other.name}(host{other.number})"
        assert line.startswith(f"10.32.0.5 of c{host.number} is in use at {where}, too; ")
    for host in cluster.hosts:
        assert host.claim("other", "10.32.0.5/26").startswith("ClaimConflictError")
    two.ask("delete", "c2")
    cluster.pass_time(10)
    assert [host.core.status().conflicts for host in cluster.hosts] == [(), ()]
    assert dict(one.owned()) == {"c1": (Cidr.parse("10.32.0.5/26"),)}


def test_owner_without_a_nickname_is_shown_by_name() -> None:
    host = alone()
    gossip(host, [RingEntry(0x0A200000, 9, 0, 64)])
    assert host.claim("a", "10.32.0.7/26") == ""
    request = host.last()
    host.cluster.pass_time(60)
    text = "address 10.32.0.7/26 is owned by other peer 00:00:00:00:00:09 - it cannot be reached"
    assert text_of(request) == f"ClaimConflictError: {text}"


def test_claims_of_other_peers_addresses() -> None:
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    one.allocate("a")
    assert two.allocate("b") == "10.32.0.32/26"
    assert one.claim("a", "10.32.0.40/26") == "ok"
    failed = one.claim("a", "10.32.0.32/26")
    assert failed.startswith("ClaimConflictError: address 10.32.0.32/26 is owned by other peer ce:")
    assert two.claim("b", "10.32.0.40/26").startswith("ClaimConflictError")
    cluster.lose(2)
    assert one.claim("c", "10.32.0.50/26") == ""
    waiting = one.last()
    cluster.pass_time(60)
    assert "cannot be reached" in text_of(waiting)


def test_local_events_do_not_use_up_a_claims_attempts() -> None:
    cluster = InMemoryCluster(2)
    one = cluster.hosts[0]
    one.allocate("a")
    cluster.lose(2)
    assert one.claim("c", "10.32.0.50/26") == ""
    waiting = one.last()
    for _ in range(10):
        one.allocate("b")
        assert text_of(one.ask("delete", "b")) == "ok"
    assert not waiting.is_done
    cluster.lose()
    assert text_of(waiting) == "ok"


def test_denial_for_a_subnet_fails_no_claim() -> None:
    cluster = InMemoryCluster(3)
    one, two, _ = cluster.hosts
    one.allocate("a")
    cluster.lose(2, 3)
    assert one.claim("x", "10.32.0.40/26") == ""
    for where in (Range(0x0A200000, 0x0A200040), Range(0x0A200028, 0x0A200029)):
        one.core.on_unicast(name_of(3), wire.encode_denial(where), cluster.now)
    assert one.core.status().pending_claims == (("x", Cidr.parse("10.32.0.40/26")),)
    assert two is not one


# --- containers, cancelling ----------------------------------------------------------------------


def test_container_death_and_restart() -> None:
    cluster = InMemoryCluster(1)
    (host,) = cluster.hosts
    assert host.allocate("a", is_container=True) == "10.32.0.1/26"
    host.core.lifecycle.died("a", cluster.now)
    assert host.allocate("a", is_container=True) == "10.32.0.1/26"
    cluster.pass_time(60)
    assert host.core.status().active_ips == 1
    host.core.lifecycle.died("a", cluster.now)
    del host.core.queue.dead["a"]  # it has started again
    cluster.pass_time(60)
    assert host.core.status().active_ips == 1
    host.core.lifecycle.died("a", cluster.now)
    cluster.pass_time(60)
    assert host.core.context.state.space.free_in(cluster.universe.range) == 64


def test_the_last_of_several_deaths_counts() -> None:
    """The container was restarting, and its start was not reported."""
    host = alone()
    host.allocate("a", is_container=True)
    for _ in range(2):
        host.core.lifecycle.died("a", host.cluster.now)
        host.cluster.pass_time(20)
    assert len(host.owned()) == 1
    host.cluster.pass_time(15)
    assert not host.owned()


def test_container_death_cancels_its_requests() -> None:
    cluster = InMemoryCluster(2)
    cluster.lose(2)
    host = cluster.hosts[0]
    host.allocate("a", "10.32.0.0/28")
    host.allocate("a", "10.32.0.16/28")
    host.claim("a", "10.32.0.9/28")
    host.core.lifecycle.died("a", cluster.now)
    cluster.settle()
    assert [text_of(one).partition(":")[0] for one in host.done] == [CANCELLED] * 3


def test_a_cancelled_request_leaves_no_record() -> None:
    host = alone()
    request = host.submit("allocate", "a", None)
    host.core.cancel(request, 1.0)
    host.core.cancel(request, 1.0)
    host.cluster.settle()
    assert text_of(request).startswith(CANCELLED)
    assert host.owned() == []


def test_cancelling_a_request_that_is_done_changes_nothing() -> None:
    host = alone()
    address = host.allocate("a")
    host.core.cancel(host.last(), 1.0)
    host.cluster.settle()
    assert text_of(host.last()) == address
    assert dict(host.owned()).keys() == {"a"}


def test_cancelling_while_the_donor_is_silent() -> None:
    cluster = InMemoryCluster(2, "10.32.0.0/28")
    one, two = cluster.hosts
    for number in range(7):
        one.allocate(f"c{number}")
    cluster.hosts, cluster.disconnected = [one], {2}  # it receives nothing, and no send fails
    assert one.allocate("late") == ""
    late = one.last()
    assert isinstance(one.sent[-1], SendUnicast)
    one.core.cancel(late, cluster.now)
    cluster.settle()
    assert text_of(late).startswith(CANCELLED)
    assert one.core.status().pending_allocates == ()
    cluster.hosts, cluster.disconnected = [one, two], set()
    cluster.topology()
    cluster.pass_time(20)
    assert "late" not in dict(one.owned())


def test_a_deadline_says_what_was_waited_for() -> None:
    cluster = InMemoryCluster(2, "10.32.0.0/29")
    one = cluster.hosts[0]
    for number in range(6):
        one.allocate(f"c{number}")
    assert one.allocate("late", timeout_s=3) == ""
    late = one.last()
    cluster.pass_time(4)
    assert text_of(late) == (
        "PoolExhaustedError: gave up waiting for a free address in 10.32.0.0/29"
    )


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(st.integers(0, 1 << 30))
def test_edges_are_never_allocated(seed: int) -> None:
    """Property 14, with subnets inside each other and quarantined addresses."""
    rng = random.Random(seed)
    host = alone("10.32.0.0/24", reuse_delay_s=rng.choice([0.0, 60.0]))
    for step in range(60):
        prefix_len = rng.randrange(24, 31)
        size = 1 << (32 - prefix_len)
        low = 0x0A200000 + size * rng.randrange(256 // size)
        found = host.allocate(f"c{step}", str(Cidr(low, prefix_len)))
        if found:
            addr = parse_address(found.partition("/")[0])
            assert low < addr < low + size - 1
        if rng.random() < 0.5:
            host.ask("delete", f"c{rng.randrange(step + 1)}")


def test_status_if_every_owner_is_unreachable() -> None:
    cluster = InMemoryCluster(3, mode=Mode.SEED, seeds=(name_of(1), name_of(2)))
    third = cluster.hosts[2]
    cluster.hosts[0].allocate("a")
    third.ask("prime")
    assert third.core.status().text == "ready"
    cluster.lose(1, 2)
    assert third.core.status().text == (
        "all IP ranges owned by unreachable peers - use 'rmpeer' if they are dead"
    )
    assert sum(not share.reachable for share in third.core.status().shares) == 2


def test_status_records() -> None:
    cluster = InMemoryCluster(2)
    one = cluster.hosts[1]
    one.allocate("a")
    status = one.core.status()
    assert status.text == "ready"
    assert [share.is_ourself for share in status.shares] == [True, False]
    assert (status.range_num_ips, status.active_ips) == (64, 1)
    assert status.default_subnet == status.range == cluster.universe
    cluster.lose(1)
    assert [each.ip_count for each in one.core.status().shares if not each.reachable] == [32]


def test_random_requests_never_allocate_an_address_twice() -> None:
    rng = random.Random(5)
    cluster = InMemoryCluster(5, "10.32.0.0/22")
    held: dict[str, str] = {}
    for step in range(400):
        host = rng.choice(cluster.hosts)
        mine = [ident for ident in held if ident.startswith(f"{host.number}.")]
        if mine and rng.random() < 0.4:
            ident = rng.choice(mine)
            if rng.random() < 0.5:
                assert host.allocate(ident) == held[ident]
            else:
                host.ask("delete", ident)
                del held[ident]
        else:
            ident = f"{host.number}.{step}"
            held[ident] = host.allocate(ident)
            assert held[ident]
    assert len(set(held.values())) == len(held)
