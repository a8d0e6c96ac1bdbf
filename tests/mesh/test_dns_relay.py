"""Tests that a router without DNS caches weaveDNS entries, and sends them to new neighbours."""

from __future__ import annotations

import random
from collections.abc import Iterable
from ipaddress import IPv4Address
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.golden import load
from weftnet.base.names import PeerName
from weftnet.mesh.gossip import dns_relay
from weftnet.mesh.gossip.dns_relay import DnsRelay
from weftnet.mesh.gossip.dns_wire import TOMBSTONE_LIFE_S, Name, State, decode, encode
from weftnet.mesh.gossip.gossip import Blobs
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers

VECTORS = load("dns_gossip")
US, ONE, TWO = (PeerName.parse(f"ce:0{number}::{number}") for number in (9, 1, 2))
NOW = 1_600_000_000
WEB = Name("web.weave.local.", int(ONE), "c0ffee", int(IPv4Address("10.32.0.1")))


class Clock:
    """Seconds since 1970."""

    now = float(NOW)

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def make(clock: Clock, *others: PeerName) -> DnsRelay:
    peers = Peers(Peer(US), random.Random(1))
    for name in others or (ONE, TWO):
        peers.acquire_or_add(Peer(name))
    return DnsRelay(peers, clock)


def entries(shapes: Iterable[dict[str, Any]]) -> list[tuple[Name, State]]:
    return [
        (
            Name(
                each["Hostname"],
                int(PeerName.parse(each["Origin"])),
                each["ContainerID"],
                int(IPv4Address(each["Addr"])),
            ),
            State(each["Version"], each["Tombstone"]),
        )
        for each in shapes
    ]


def gossiped(relay: DnsRelay) -> list[tuple[Name, State]]:
    """Return the names that a new neighbour receives."""
    data = relay.complete()
    if data is None:
        return []
    (payload,) = data.encode()
    return decode(payload)[1]


def deliver(relay: DnsRelay, *found: tuple[Name, State], at: int = NOW) -> bool:
    """A neighbour's gossip; whether it is passed on."""
    return relay.on_gossip(encode(at, found), 0.0) is not None


@pytest.mark.parametrize("vector", VECTORS["gossip"], ids=lambda vector: vector["name"])
def test_messages_of_the_vectors(vector: dict[str, Any]) -> None:
    found = entries(vector["entries_in_memory_order"])
    data = bytes.fromhex(vector["bytes"])
    assert encode(vector["timestamp"], sorted(found)) == data
    assert decode(data) == (vector["timestamp"], sorted(found))


@pytest.mark.parametrize("vector", VECTORS["merge"], ids=lambda vector: vector["name"])
def test_merges_of_the_vectors(vector: dict[str, Any], clock: Clock) -> None:
    relay = make(clock)
    deliver(relay, *entries(vector["ours"]))
    assert deliver(relay, *entries(vector["incoming"])) == bool(vector["new_or_changed"])
    after = sorted(entries(vector["ours_after"]))
    spellings = {name.hostname.lower() for name, _ in after}
    assert len(relay) == len(after)
    assert [each for each in gossiped(relay) if each in after] == after[: len(spellings)]


def test_of_two_spellings_the_live_one_is_sent(clock: Clock) -> None:
    relay = make(clock)
    other = WEB._replace(hostname="Web.weave.local.")
    deliver(relay, (other, State(7, NOW)), (WEB, State(2, 0)))
    assert gossiped(relay) == [(WEB, State(2, 0))]


def test_broadcasts_are_forwarded_and_cached(clock: Clock) -> None:
    relay = make(clock)
    data = encode(NOW, [(WEB, State(0, 0))])
    for message in (data, b"\x07damaged", data):
        assert relay.on_broadcast(ONE, message, 0.0) == Blobs((message,))
    assert gossiped(relay) == [(WEB, State(0, 0))]
    relay.on_unicast(ONE, data, 0.0)


def test_names_go_with_their_router_and_deleted_ones_in_time(clock: Clock) -> None:
    peers = Peers(Peer(US), random.Random(1))
    one, _ = peers.acquire_or_add(Peer(ONE))
    relay = DnsRelay(peers, clock)
    gone = WEB._replace(container="gone")
    assert deliver(relay, (WEB, State(0, 0)), (gone, State(1, NOW)))
    assert len(gossiped(relay)) == 2
    clock.now += TOMBSTONE_LIFE_S + 1
    assert gossiped(relay) == [(WEB, State(0, 0))]
    # a neighbour that has it still does not bring it back
    assert not deliver(relay, (gone, State(1, NOW)), at=int(clock.now))
    assert len(relay) == 1
    peers.release(one)
    peers.collect()
    assert relay.complete() is None


@pytest.mark.parametrize(
    ("name", "state", "at"),
    [
        (WEB, State(1 << 41, 0), NOW),
        (WEB._replace(hostname="a\x1b[2J."), State(0, 0), NOW),
        (WEB._replace(container="x" * 129), State(0, 0), NOW),
        (WEB._replace(origin=77), State(0, 0), NOW),
        (WEB._replace(origin=1 << 48), State(0, 0), NOW),
        (WEB._replace(addr=1 << 32), State(0, 0), NOW),
    ],
)
def test_entries_that_are_not_cached_are_forwarded(
    clock: Clock, name: Name, state: State, at: int
) -> None:
    relay = make(clock)
    assert deliver(relay, (name, state), at=at)
    assert gossiped(relay) == []


def test_records_of_our_previous_run_are_not_cached(clock: Clock) -> None:
    """This router had weaveDNS once; it must not gossip these names."""
    relay = make(clock)
    assert not deliver(relay, (WEB._replace(origin=int(US)), State(0, 0)))
    assert gossiped(relay) == []


def test_the_memory_is_bounded(clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_relay, "ENTRIES_MAX", 3)
    relay = make(clock)
    many = [(WEB._replace(addr=number), State(0, 0)) for number in range(5)]
    assert deliver(relay, *many)
    assert gossiped(relay) == many[:3]
    assert deliver(relay, (many[0][0], State(1, NOW)))  # what is known still changes
    assert (many[0][0], State(1, NOW)) in gossiped(relay)


def test_merged_with_what_waits(clock: Clock) -> None:
    relay = make(clock)
    deliver(relay, (WEB, State(0, 0)))
    names = relay.complete()
    assert names is not None
    assert names.merge(names) is names
    assert names.merge(Blobs((b"x",))).encode() == [*names.encode(), b"x"]
    assert Blobs((b"x",)).merge(names).encode() == [b"x", *names.encode()]


@given(st.binary(max_size=200), st.integers(0, 300))
def test_any_bytes(garbage: bytes, place: int) -> None:
    """They are read or passed on; nothing is raised."""
    relay = make(Clock())
    good = encode(NOW, [(WEB, State(0, 0))])
    for data in (garbage, good[:place] + garbage + good[place:]):
        relay.on_gossip(data, 0.0)
        relay.on_broadcast(ONE, data, 0.0)
        gossiped(relay)


@pytest.mark.parametrize("skew_s", [-7200, 901])
def test_entries_of_a_wrong_clock_are_cached_in_local_time(clock: Clock, skew_s: int) -> None:
    relay = make(clock)
    assert deliver(relay, (WEB, State(1, NOW + skew_s - 5)), at=NOW + skew_s)
    assert gossiped(relay) == [(WEB, State(1, NOW - 5))]
