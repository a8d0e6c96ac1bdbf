"""Tests that a container gets its own former address, and that of another container last."""

from __future__ import annotations

import pytest

from tests.ipam.cluster import InMemoryCluster, InMemoryIpamHost, alone
from weftnet.ipam.allocator import former
from weftnet.ipam.allocator.cooldown import HOST_COOLDOWN_S


def pair() -> list[InMemoryIpamHost]:
    """Return two hosts with 31 addresses each."""
    cluster = InMemoryCluster(2)
    for host in cluster.hosts:
        host.ask("prime")
    cluster.pass_time(10)
    return cluster.hosts


def fill(host: InMemoryIpamHost, count: int, prefix: str = "old") -> list[str]:
    found = [host.allocate(f"{prefix}{number}") for number in range(count)]
    assert all(each.startswith("10.") for each in found)
    return found


def test_former_addresses_outlast_a_restart_and_their_cooldown() -> None:
    host = alone()
    blog, shop = fill(host, 2)
    host.end_container("old0", "blog")
    host.end_container("old1", "shop")
    host.restart()
    assert host.allocate("a", name="shop") == shop
    host.cluster.pass_time(HOST_COOLDOWN_S)
    assert host.allocate("b", name="mail") != blog
    assert host.allocate("c") != blog
    assert host.allocate("d", name="blog") == blog


def test_a_container_gets_the_address_that_it_had_last() -> None:
    host = alone()
    _, second = fill(host, 2)
    host.end_container("old0", "blog")
    host.end_container("old1", "blog")
    host.restart()
    assert host.allocate("a", name="blog") == second


def test_a_use_without_a_name_leaves_the_address_to_its_container() -> None:
    host = alone()
    (blog,) = fill(host, 1)
    host.end_container("old0", "blog")
    assert host.allocate("a", name="blog") == blog
    host.end_container("a", "")
    assert host.allocate("b", name="blog") == blog


@pytest.mark.parametrize("pause_s", [0, HOST_COOLDOWN_S])
def test_a_full_subnet_reuses_the_oldest_address_first(pause_s: float) -> None:
    host = alone()
    used = fill(host, 62)
    for number in (7, 40, 3):
        host.end_container(f"old{number}")
    host.restart()
    host.cluster.pass_time(pause_s)
    assert fill(host, 3, "new") == [used[7], used[40], used[3]]


def test_a_host_requests_space_before_it_reuses_a_recent_address() -> None:
    first, _ = pair()
    used = fill(first, 31)
    for number in range(31):
        first.end_container(f"old{number}")
    first.restart()
    first.cluster.topology()
    assert set(fill(first, 20, "new")).isdisjoint(used)
    assert first.allocate("again", name="old5") == used[5]


def test_a_host_that_is_cut_off_reuses_an_address_at_once() -> None:
    first, _ = pair()
    used = fill(first, 31)
    first.end_container("old5")
    first.cluster.lose(2)
    assert first.allocate("new") == used[5]


def test_former_addresses_are_donated_last() -> None:
    first, second = pair()
    stopped = fill(first, 27)[7:23]
    for number in range(7, 23):
        first.end_container(f"old{number}")
    first.cluster.pass_time(HOST_COOLDOWN_S)
    assert set(fill(second, 31 + 4)).isdisjoint(stopped)
    assert second.allocate("last") in stopped


def test_only_the_newest_addresses_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(former, "FORMER_MAX", 3)
    host = alone()
    used = fill(host, 5)
    for number in range(5):
        host.end_container(f"old{number}")
    host.cluster.pass_time(HOST_COOLDOWN_S)
    assert len(host.store.load().former) == 3
    assert fill(host, 3, "new") == [*used[:2], "10.32.0.6/26"]
