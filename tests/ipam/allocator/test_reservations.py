"""Tests of reserved ranges, and of what a node knows of an address before it claims it."""

from __future__ import annotations

from tests.ipam.cluster import InMemoryCluster, alone
from weftnet.ipam.address import Cidr, parse_address
from weftnet.ipam.allocator.reservations import Reservations


def test_a_reserved_range_serves_only_claims_and_requests_inside_it() -> None:
    host = alone()
    assert host.allocate("a") == "10.32.0.1/26"
    host.ask("delete", "a")
    host.core.context.reservations = Reservations(
        [Cidr.parse("10.32.0.0/28").range, Cidr.parse("10.32.0.2/32").range]
    )
    assert host.allocate("a") == "10.32.0.16/26"
    assert [host.allocate(each, "10.32.0.0/28") for each in "be"] == [
        "10.32.0.1/28",
        "10.32.0.3/28",
    ]
    host.claim("c", "10.32.0.2/26")
    assert host.core.context.state.allocations.cidrs_of("c")
    host.core.context.reservations = Reservations([])
    assert host.allocate("d") == "10.32.0.4/26"


def test_a_node_with_only_reserved_space_requests_other_space() -> None:
    cluster = InMemoryCluster(2)
    for host in cluster.hosts:
        host.ask("prime")
    cluster.pass_time(10)
    for half in ("10.32.0.0/27", "10.32.0.32/27"):
        reserved = Cidr.parse(half).range
        for host in cluster.hosts:
            host.core.context.reservations = Reservations([reserved])
            for number in range(10):
                given = Cidr.parse(host.allocate(f"{half}-{number}"))
                assert not reserved.contains(given.addr)


def test_the_state_of_an_address_names_who_may_use_it() -> None:
    cluster = InMemoryCluster(3)
    cluster.announces_outside = True
    first, second, third = cluster.hosts
    for host in cluster.hosts:
        host.ask("prime")
    cluster.pass_time(10)
    addr = parse_address(third.allocate("a").partition("/")[0])
    assert first.core.context.address_state(addr, cluster.now).user is None
    assert third.core.context.address_state(addr, cluster.now).used == [addr]
    cluster.lose(third.number)
    second.claim("b", str(Cidr(addr, 26)), no_error_on_unknown=True)
    cluster.pass_time(5)
    state = first.core.context.address_state(addr, cluster.now)
    assert (state.nick, state.user) == ("host3", "host2")


def test_leased_addresses_stay_out_of_the_ring_until_old_peers_need_them() -> None:
    cluster = InMemoryCluster(2, in_cluster=True)
    first, second = cluster.hosts
    first.ask("prime")
    cluster.pass_time(10)
    second.core.context.reservations = Reservations(
        [Cidr.parse("10.32.0.48/28").range], exclusive=True
    )
    assert first.allocate("unaware", "10.32.0.48/28") == ""
    first.core.cancel(first.last(), cluster.now)
    cluster.messages.clear()
    addr = parse_address("10.32.0.50")
    first.core.set_leased({addr: False}, cluster.now)
    assert first.claim("a", "10.32.0.50/26") == "ok"
    cluster.pass_time(10)
    assert not cluster.messages
    first.core.set_leased({addr: True}, cluster.now)
    cluster.settle()
    assert first.owns(addr)


def test_a_wait_in_a_cluster_counts_no_reserved_addresses() -> None:
    cluster = InMemoryCluster(2, in_cluster=True)
    first = cluster.hosts[0]
    first.ask("prime")
    cluster.pass_time(10)
    first.core.context.reservations = Reservations(
        [Cidr.parse("10.32.0.48/29").range], exclusive=True
    )
    first.allocate("a", "10.32.0.48/29")
    assert first.core.status().waiting[0].cause.endswith("reserved by annotations")
    cluster.lose(2)
    first.allocate("b", "10.32.0.48/28")
    cause = first.core.status().waiting[1].cause
    assert "; 7 of them belong to" in cause
    assert "; only if the host is gone for good, delete its Node, since " in cause
