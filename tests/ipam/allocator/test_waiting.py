"""Tests of the messages that say why an address request waits, for which peers, and what to do."""

from __future__ import annotations

import pytest

from tests.ipam.cluster import InMemoryCluster, done, name_of
from weftnet.cni.codes import CniCode
from weftnet.cni.dispatch import translate
from weftnet.ipam.options import Mode


def causes(cluster: InMemoryCluster) -> list[str]:
    return [one.cause for one in cluster.hosts[0].core.status().waiting]


def full(count: int, *dead: int) -> InMemoryCluster:
    """Return a cluster whose live hosts have allocated all of their space."""
    names = tuple(name_of(number) for number in range(1, count + 1))
    cluster = InMemoryCluster(count, "10.32.0.0/28", mode=Mode.SEED, seeds=names)
    one = cluster.hosts[0]
    one.allocate("c")
    cluster.lose(*dead)
    for number in range(14):
        one.allocate(f"c{number}")
        cluster.pass_time(1)
    return cluster


def test_unreachable_owners_are_named_with_a_harmless_check() -> None:
    cluster = full(4, 3, 4)
    status = cluster.hosts[0].core.status()
    three, four = name_of(3), name_of(4)
    text = (
        f"a free address in 10.32.0.0/28; 7 of them belong to {three}(host3), {four}(host4), "
        "which are unreachable; for each, check that its node runs, and that the nodes' port is "
        "open on both hosts: run 'weft doctor' on each; 'weft status' says how to remove a host "
        "that is gone for good"
    )
    assert set(causes(cluster)) == {text}
    waiting = len(status.pending_allocates)
    assert status.stuck == [f"{status.waiting[0].ident} and {waiting - 1} more wait for {text}"]


def test_exhausted_subnet() -> None:
    cluster = full(1)
    (line,) = cluster.hosts[0].core.status().stuck
    assert line.endswith(
        "a free address in 10.32.0.0/28; all are in use: detach containers, or use another subnet"
    )


def test_the_owner_of_a_claimed_address() -> None:
    cluster = InMemoryCluster(2, "10.32.0.0/28", mode=Mode.SEED, seeds=(name_of(1), name_of(2)))
    one = cluster.hosts[0]
    one.allocate("c")
    cluster.lose(2)
    assert one.claim("x", "10.32.0.9/28") == ""
    (line,) = one.core.status().stuck
    assert line.startswith(f"x waits for 10.32.0.9/28; it belongs to {name_of(2)}(host2), which ")
    assert "unreachable; check that its node runs" in line


def test_missing_votes() -> None:
    cluster = InMemoryCluster(3)
    cluster.lose(2, 3)
    one = cluster.hosts[0]
    one.ask("prime")
    one.allocate("c")
    assert [waiting.ident for waiting in one.core.status().waiting] == ["", "c"]
    text = (
        "the ring to be initialised; 2 more peers expected, not connected: start them, and run "
        "'weft doctor' here and there to find a closed port; only if they will never join, give "
        "all nodes a smaller --ipalloc-init consensus=N, since they could otherwise initialise a "
        "second ring"
    )
    assert set(causes(cluster)) == {text}
    assert one.core.status().stuck == []


def test_observer_says_where_to_start_the_election() -> None:
    cluster = InMemoryCluster(1, mode=Mode.OBSERVER)
    cluster.hosts[0].allocate("c")
    assert "run 'weft prime' there" in causes(cluster)[0]


@pytest.mark.parametrize(
    ("hosts", "dead", "code"),
    [(1, (), CniCode.POOL_EXHAUSTED), (3, (3,), CniCode.TRY_AGAIN)],
    ids=["all in use", "owner unreachable"],
)
def test_runtime_gets_pool_exhausted_only_if_all_are_in_use(hosts, dead, code) -> None:
    cluster = full(hosts, *dead)
    one = cluster.hosts[0]
    one.allocate("late", timeout_s=3)
    late = one.last()
    cluster.pass_time(4)
    assert translate(done(late).error).code == code
