"""Tests that exactly one of the hosts that use an address keeps it."""

from __future__ import annotations

import pytest

from tests.ipam.cluster import InMemoryCluster, InMemoryIpamHost, name_of
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocator.lifecycle import LEAVING_S
from weftnet.ipam.allocator.outside import ANNOUNCE_S, KEEP_S
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.ipam.options import Mode

OUTSIDE = "10.9.0.1/24"
#: An address of the third host's share.
INSIDE = "10.32.0.60/26"


def connected() -> InMemoryCluster:
    cluster = InMemoryCluster(3, mode=Mode.SEED, seeds=tuple(map(name_of, (1, 2, 3))))
    cluster.announces_outside = True
    cluster.pass_time(5)
    assert cluster.hosts[2].owns(Cidr.parse(INSIDE).addr)
    return cluster


def apart(cluster: InMemoryCluster, address: str, *numbers: int) -> None:
    """Let these hosts claim an address during a partition, and heal it."""
    cluster.lose(1, 2, 3)
    for number in numbers:
        assert cluster.hosts[number - 1].claim("c", address, no_error_on_unknown=True) == "ok"
    cluster.lose()


def losers(cluster: InMemoryCluster) -> set[int]:
    return {host.number for host in cluster.hosts if host.core.duplicates.lost}


def stay(cluster: InMemoryCluster, lost: set[int], seconds: float = KEEP_S + ANNOUNCE_S) -> None:
    for _ in range(int(seconds)):
        assert losers(cluster) == lost
        cluster.pass_time(1)


def restart(host: InMemoryIpamHost) -> None:
    lost, cluster = list(host.core.duplicates.lost), host.cluster
    cluster.lose(host.number)
    host.restart()
    host.core.duplicates.presume_lost(lost)
    cluster.lose()


@pytest.mark.parametrize(
    ("address", "users", "winner"),
    [
        (INSIDE, (1, 3), 3),
        (INSIDE, (1, 2), 1),
        (INSIDE, (1, 2, 3), 3),
        (OUTSIDE, (2, 3), 2),
        (OUTSIDE, (1, 2, 3), 1),
    ],
)
def test_one_host_keeps_an_address_until_it_frees_it(address, users, winner):
    cluster, others = connected(), {*users} - {winner}
    apart(cluster, address, *users)
    cluster.pass_time(11)
    stay(cluster, others)
    for host in cluster.hosts:
        restart(host)
        stay(cluster, others, 90)
    cluster.hosts[winner - 1].ask("delete", "c")
    cluster.pass_time(11)
    stay(cluster, others - {min(others)})


def test_a_grant_ends_the_conflict_although_the_restarted_owner_sends_no_list():
    cluster = connected()
    loser, _, owner = cluster.hosts
    apart(cluster, INSIDE, 1, 3)
    cluster.pass_time(11)
    assert loser.core.status().conflicts
    restart(owner)
    owner.ask("delete", "c")
    cluster.pass_time(6)
    assert loser.owns(Cidr.parse(INSIDE).addr)
    assert not any(host.core.status().conflicts for host in cluster.hosts)


def test_an_owner_that_sends_no_list_wins_by_its_second_denial():
    cluster = connected()
    cluster.announces_outside = False
    apart(cluster, INSIDE, 1, 3)
    cluster.pass_time(6)
    stay(cluster, {1})
    cluster.hosts[2].ask("delete", "c")
    cluster.pass_time(6)
    assert losers(cluster) == set()


def test_a_new_container_loses_to_a_running_one_but_not_to_a_failed_host():
    cluster = connected()
    one, two, three = cluster.hosts
    assert two.claim("old", OUTSIDE) == one.claim("new", OUTSIDE) == "ok"
    stay(cluster, {1})
    one.core.duplicates.disconnected = {Cidr.parse(OUTSIDE).addr: "new"}
    (line,) = one.core.status().conflicts
    assert line == (
        f"10.9.0.1 of new is in use at {two.name}(host2), too, so new is disconnected until the "
        "address is free; remove one of the two, or give it another address"
    )
    one.ask("delete", "new")
    cluster.lose(2)
    assert three.claim("substitute", OUTSIDE) == "ok"
    stay(cluster, set())


def test_a_bridge_is_refused_but_wins_after_a_partition():
    cluster = connected()
    one, two, _ = cluster.hosts
    assert one.claim("c", OUTSIDE) == "ok"
    two.containers[one.name] = "c"
    assert "is in use by container c on host1" in two.claim(EXPOSE_IDENT, OUTSIDE)
    one.ask("delete", "c")
    cluster.lose(1, 2)
    assert one.claim("c", OUTSIDE) == two.claim(EXPOSE_IDENT, OUTSIDE) == "ok"
    cluster.lose()
    cluster.pass_time(1.3 * ANNOUNCE_S)
    stay(cluster, {1})


@pytest.mark.parametrize("address", [INSIDE, OUTSIDE])
def test_a_port_that_was_down_at_the_start_comes_up_if_nobody_has_its_address(address):
    cluster = connected()
    one = cluster.hosts[0]
    cluster.lose(1)
    one.claim("c", address, no_error_on_unknown=True)
    one.restart()
    one.core.duplicates.presume_lost([Cidr.parse(address).addr])
    assert losers(cluster) == {1}
    cluster.lose()
    cluster.pass_time(1.5 * ANNOUNCE_S)
    assert losers(cluster) == set()


def test_the_addresses_of_a_drained_hosts_containers_are_not_given_out():
    cluster = connected()
    one, _, three = cluster.hosts
    assert three.claim("c", INSIDE) == "ok"
    three.ask("shutdown", persistent=True)
    cluster.pass_time(LEAVING_S + KEEP_S + ANNOUNCE_S)
    assert not three.owns(Cidr.parse(INSIDE).addr)
    one.containers[three.name] = "c"
    assert "it is in use there by container c" in one.claim("other", INSIDE)
    given = {one.allocate(f"c{number}") for number in range(64)}
    assert (len(given) > 60, INSIDE in given) == (True, False)
    assert losers(cluster) == set()
