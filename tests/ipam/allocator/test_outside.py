"""Tests that two hosts that use the same address outside the range both notice the conflict.

Ref: Weave Net's issues #3003 and #687.
"""

from __future__ import annotations

from ipaddress import IPv6Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.ipam.cluster import InMemoryCluster, InMemoryIpamHost, name_of
from weftnet.base.errors import RemoteProtocolError
from weftnet.ipam.address import parse_address
from weftnet.ipam.allocator.outside import (
    ADDRS_MAX,
    ANNOUNCE_S,
    FORM_IPV6,
    KEEP_S,
    SPACING_S,
    Listed,
    decode,
    encode,
)
from weftnet.ipam.claim import Claim
from weftnet.ipam.events import AnnounceOutside

X = parse_address("10.9.0.1")
X6 = IPv6Address("fd00:99::1")


def announced(host: InMemoryIpamHost, since: int = 0) -> int:
    """Return how often the host announced its list."""
    return sum(isinstance(event, AnnounceOutside) for event in host.sent[since:])


def announce(cluster: InMemoryCluster, host: InMemoryIpamHost) -> None:
    """Deliver the host's list to all hosts that it reaches."""
    for other in cluster.up():
        if other is not host and host in cluster.up():
            for message in host.core.outside.messages():
                other.core.outside.on_broadcast(host.name, message, cluster.now)
    cluster.settle()


# --- the message ---------------------------------------------------------------------------------


def test_bytes() -> None:
    data = encode(Listed(2, 3, frozenset({X, 7})))
    assert data.hex() == "01" + "0000000000000002" + "0000000000000003" + "00000007" + "0a090001"
    assert decode(data) == Listed(2, 3, frozenset({X, 7}))
    assert decode(encode(Listed(1, 1, frozenset()))) == Listed(1, 1, frozenset())
    assert decode(b"\2anything") is None


def test_bytes_of_ipv6() -> None:
    listed = Listed(2, 3, frozenset({int(X6)}), FORM_IPV6)
    data = encode(listed)
    assert data.hex() == "03" + "0000000000000002" + "0000000000000003" + X6.packed.hex()
    assert decode(data) == listed
    for wrong in (data[:-4], data + X6.packed, data[:-16] + X.to_bytes(16)):
        with pytest.raises(RemoteProtocolError):
            decode(wrong)


def test_long_list_is_truncated_and_an_oversized_one_refused() -> None:
    disconnected = decode(encode(Listed(1, 1, frozenset(range(ADDRS_MAX + 9)))))
    assert disconnected is not None
    assert disconnected.addrs == frozenset(range(ADDRS_MAX))
    with pytest.raises(RemoteProtocolError):
        decode(encode(disconnected) + b"\xff\xff\xff\xff")


@pytest.mark.parametrize(
    "data", [b"", b"\1", b"\1" + bytes(15), b"\1" + bytes(19), b"\1" + bytes(24)]
)
def test_malformed_lists(data: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        decode(data)


@given(st.binary(max_size=60))
def test_any_bytes(data: bytes) -> None:
    try:
        found = decode(data)
    except RemoteProtocolError:
        return
    assert found is None or encode(found) == data


# --- who says what -------------------------------------------------------------------------------


def test_empty_list_is_not_announced() -> None:
    cluster = InMemoryCluster(2)
    for host in cluster.hosts:
        host.allocate("a")
    cluster.pass_time(10 * ANNOUNCE_S)
    assert [announced(host) for host in cluster.hosts] == [0, 0]


def test_list_is_announced_on_change_and_periodically() -> None:
    cluster = InMemoryCluster(2)
    one = cluster.hosts[0]
    assert one.claim("a", "10.9.0.1/24") == "ok"
    assert announced(one) == 1
    cluster.pass_time(5 * ANNOUNCE_S)
    assert 5 <= announced(one) <= 6
    before = len(one.sent)
    one.ask("delete", "a")
    assert announced(one, before) == 1
    assert one.core.outside.messages() == [encode(Listed(one.uid, announced(one), frozenset()))]
    cluster.pass_time(5 * ANNOUNCE_S)
    assert announced(one, before) == 1


@pytest.mark.parametrize("alone_s", [0, SPACING_S])
def test_new_peer_receives_the_list_soon(alone_s: float) -> None:
    cluster = InMemoryCluster(2)
    cluster.lose(2)
    one = cluster.hosts[0]
    one.claim("a", "10.9.0.1/24")
    before = len(one.sent)
    cluster.pass_time(alone_s)
    cluster.lose()
    cluster.pass_time(4)
    assert announced(one, before) == 1
    for _ in range(5):  # it comes and goes
        cluster.lose(2)
        cluster.lose()
        cluster.pass_time(1)
    assert announced(one, before) == 1
    cluster.pass_time(SPACING_S)
    assert announced(one, before) == 2


def test_rolled_back_address_is_not_announced() -> None:
    host = InMemoryCluster(1).hosts[0]
    host.allocate("z")
    host.core.submit(Claim("a", host.cluster.universe._replace(addr=X)), 1.0)
    assert host.core.take_change() is not None
    host.core.rollback("disk full")
    assert not any(isinstance(event, AnnounceOutside) for event in host.core.take_events())
    assert not host.core.context.state.outside
    assert host.claim("a", "10.9.0.1/24") == "ok"
    assert announced(host)


def test_list_survives_a_restart() -> None:
    cluster = InMemoryCluster(2)
    one = cluster.hosts[0]
    one.claim("a", "10.9.0.1/24")
    one.sent.clear()
    one.restart()
    assert announced(one) == 1


# --- doubles -------------------------------------------------------------------------------------


def test_duplicates_of_both_families_are_reported_side_by_side() -> None:
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    for host in cluster.hosts:
        host.core.outside.set_ipv6({X6: "six"})
        assert host.claim("four", "10.9.0.1/24") == "ok"
    announce(cluster, one)
    rest = f"is in use at {one.name}(host1), too; detach one of the two"
    assert two.core.status().conflicts == (f"10.9.0.1 of four {rest}", f"{X6} of six {rest}")
    before = len(one.sent)
    one.core.outside.set_ipv6({})
    cluster.settle()
    assert announced(one, before) == 1
    announce(cluster, one)
    assert two.core.status().conflicts == (f"10.9.0.1 of four {rest}",)


def test_lists_expire() -> None:
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    one.claim("a", "10.9.0.1/24")
    announce(cluster, one)
    two.claim("b", "10.9.0.1/24")
    cluster.pass_time(KEEP_S - 2)
    assert two.core.status().conflicts
    cluster.pass_time(4)
    assert two.core.status().conflicts == ()


def test_older_list_is_ignored() -> None:
    cluster = InMemoryCluster(2)
    one, two = cluster.hosts
    two.claim("b", "10.9.0.1/24")
    received = two.core.outside
    for run, number, addrs, conflict in (
        (7, 2, {X}, True),
        (7, 1, set(), True),  # came late
        (7, 3, set(), False),
        (8, 1, {X}, True),  # it has restarted
    ):
        data = encode(Listed(run, number, frozenset(addrs)))
        received.on_broadcast(one.name, data, cluster.now)
        cluster.settle()
        assert bool(two.core.status().conflicts) is conflict


def test_malformed_lists_are_counted_and_our_own_ignored() -> None:
    cluster = InMemoryCluster(2)
    one = cluster.hosts[0]
    one.claim("a", "10.9.0.1/24")
    one.core.outside.on_broadcast(name_of(2), b"\1\2\3", 1.0)
    one.core.outside.on_broadcast(name_of(2), b"\7", 1.0)
    one.core.outside.on_broadcast(one.name, one.core.outside.messages()[0], 1.0)
    assert one.core.counters == {"unreadable lists of addresses outside the range": 1}
    assert one.core.status().conflicts == ()


@pytest.mark.parametrize("limit", ["PEERS_MAX", "ADDRS_TOTAL_MAX"])
def test_stored_lists_are_limited(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(f"weftnet.ipam.allocator.outside.{limit}", 3)
    host = InMemoryCluster(1).hosts[0]
    for number in range(10, 20):
        data = encode(Listed(1, 1, frozenset({X})))
        host.core.outside.on_broadcast(name_of(number), data, 1.0)
        host.core.outside.on_broadcast(name_of(number), data, 1.0)
    assert host.core.counters == {"lists of addresses outside the range beyond the limit": 14}
