"""Tests that on Kubernetes a freed address is not reused during its cooldown if others are free."""

from __future__ import annotations

from tests.ipam.cluster import InMemoryCluster, InMemoryIpamHost, alone
from weftnet.ipam.allocator.cooldown import COOLDOWN_S


def seeded(count: int) -> list[InMemoryIpamHost]:
    cluster = InMemoryCluster(count, in_cluster=True)
    for host in cluster.hosts:
        host.ask("prime")
    cluster.pass_time(10)
    return cluster.hosts


def fill(host: InMemoryIpamHost, count: int, prefix: str = "old") -> list[str]:
    found = [host.allocate(f"{prefix}{number}") for number in range(count)]
    assert all(each.startswith("10.") for each in found)
    return found


def test_a_cooldown_outlasts_a_restart() -> None:
    host = alone(in_cluster=True)
    freed = host.allocate("a")
    host.ask("delete", "a")
    host.restart()
    assert host.allocate("b") != freed
    host.cluster.pass_time(COOLDOWN_S)
    assert host.allocate("c") == freed


def test_a_node_requests_space_before_it_reuses_an_address() -> None:
    first, _ = seeded(2)
    freed = fill(first, 31)[5]
    first.ask("delete", "old5")
    assert fill(first, 32, "new")[-1] == freed


def test_addresses_in_cooldown_are_donated_last() -> None:
    first, second = seeded(2)
    freed = fill(first, 27)[7:23]
    for number in range(7, 23):
        first.ask("delete", f"old{number}")
    assert set(fill(second, 31 + 4)).isdisjoint(freed)
    assert second.allocate("last") in freed


def test_the_ranges_of_a_dead_peer_get_a_cooldown() -> None:
    first, second = seeded(2)
    lost = first.allocate("a")
    first.cluster.lose(1)
    second.ask("take_over", "host1")
    first.cluster.pass_time(10)
    assert second.allocate("b") != lost
    first.cluster.pass_time(COOLDOWN_S)
    assert second.allocate("c") == lost
