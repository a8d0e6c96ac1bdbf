"""Tests of the dialer's targets: their syntax, and when they are dialled or forgotten.

They also cover back-off, suspended targets, and the text that the user sees.
"""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from weftnet.base.errors import ConfigError
from weftnet.base.ip import join_host_port
from weftnet.base.names import PeerName
from weftnet.base.timers import Timers
from weftnet.mesh.connection.close_reason import Redial
from weftnet.mesh.dialer import (
    ATTEMPTS_MAX,
    INTERVAL_MAX_S,
    Attempt,
    ConfiguredPeer,
    Dialer,
    DialerConnection,
    parse_peer_text,
)
from weftnet.mesh.endpoints import split_addr
from weftnet.mesh.targets import DISCOVERED_MAX, INTERVAL_UNREACHED_S, TargetState
from weftnet.mesh.timers import RateLimits
from weftnet.mesh.topology.peer import ConnectionRecord, Peer

US, TWO, THREE = (PeerName.from_int(number) for number in (1, 2, 3))
ADDR = "192.0.2.2:6783"


def _dialer(discovery: bool = True) -> Dialer:
    return Dialer(US, port=6783, discovery=discovery, rng=random.Random(1))


def _announced(outbound: bool, addr: str) -> Peer:
    """Peer 2, which says that it is connected to peer 3."""
    peer = Peer(TWO)
    peer.set_connections({THREE: ConnectionRecord(THREE, addr, outbound, True)})
    return peer


def test_configured_peer_without_port_uses_ours() -> None:
    dialer = _dialer()
    dialer.add([ConfiguredPeer("two", "192.0.2.2")], replace=False, now=0)
    assert dialer.evaluate([], [], 0) == ([Attempt(ADDR, True)], None)
    assert dialer.evaluate([], [], 0) == ([], None)  # one attempt at a time
    dialer.attempt_failed(ADDR, "refused", 0)
    attempts, due = dialer.evaluate([], [], 0)
    assert attempts == []
    assert due is not None
    assert 1 <= due <= 3


def test_configured_peer_that_called_us_is_suspended_unless_its_port_was_given() -> None:
    calling = [DialerConnection(TWO, "192.0.2.2:40000", False)]
    dialer = _dialer()
    dialer.add([ConfiguredPeer("two", "192.0.2.2")], replace=False, now=0)
    dialer.evaluate([], [], 0)
    dialer.attempt_failed(ADDR, "x", 0)
    assert dialer.evaluate(calling, [], 10) == ([], None)
    assert dialer.targets[ADDR].state is TargetState.SUSPENDED
    assert dialer.evaluate([], [], 20)[0] == [Attempt(ADDR, True)]
    other = _dialer()
    other.add([ConfiguredPeer("two:6783", "192.0.2.2", 6783)], replace=False, now=0)
    assert other.evaluate(calling, [], 0)[0] == [Attempt(ADDR, True)]


def test_an_address_we_are_connected_at_is_no_target() -> None:
    dialer = _dialer()
    dialer.add([ConfiguredPeer("two", "192.0.2.2")], replace=False, now=0)
    assert dialer.evaluate([DialerConnection(TWO, ADDR, True)], [], 0)[0] == []


@pytest.mark.parametrize(
    ("outbound", "announced", "dialled"),
    [
        (True, "192.0.2.3:7000", "192.0.2.3:7000"),
        (False, "192.0.2.3:40000", "192.0.2.3:6783"),
    ],
)
def test_discovery(outbound: bool, announced: str, dialled: str) -> None:
    own = [DialerConnection(TWO, ADDR, True)]
    assert _dialer().evaluate(own, [_announced(outbound, announced)], 0)[0] == [
        Attempt(dialled, False)
    ]
    assert _dialer(discovery=False).evaluate(own, [_announced(outbound, announced)], 0)[0] == []
    near = [*own, DialerConnection(THREE, "192.0.2.3:40001", False)]
    assert _dialer().evaluate(near, [_announced(outbound, announced)], 0)[0] == []


@pytest.mark.parametrize(
    "addr",
    [
        "",
        "host:1",
        "192.0.2.3",
        "192.0.2.3:0",
        "1.2.3.4:99999",
        "::1:2",
        "[2001:db8::3]:6783",
        "2001:db8::3/6783",
    ],
)
def test_nonsense_addresses_are_not_dialled(addr: str) -> None:
    assert _dialer().evaluate([], [_announced(True, addr)], 0)[0] == []


def test_discovered_targets_are_removed_with_their_gossip() -> None:
    dialer = _dialer()
    dialer.evaluate([], [_announced(True, "192.0.2.3:6783")], 0)
    dialer.attempt_failed("192.0.2.3:6783", "x", 0)
    dialer.evaluate([], [], 1)
    assert dialer.targets == {}


def test_at_the_limit_only_unreachable_peers_are_dialled() -> None:
    dialer = _dialer()
    configured, found, lost, lost_configured = (f"192.0.2.{number}:6783" for number in (2, 3, 4, 5))
    peers = [ConfiguredPeer("two", "192.0.2.2"), ConfiguredPeer("five", "192.0.2.5")]
    dialer.add(peers, replace=False, now=0)
    cached = {found, lost, lost_configured}  # a reachable peer has taken over the first address
    attempts, due = dialer.evaluate([], [_announced(True, found)], 0, cached, "full")
    assert sorted(attempts) == [Attempt(lost, False), Attempt(lost_configured, True)]
    assert due is None
    assert found not in dialer.targets
    assert dialer.targets[configured].last_error == "full"


def test_below_the_limit_again_targets_are_dialled_one_after_the_other() -> None:
    dialer, peers = _dialer(), [_announced(True, "192.0.2.3:6783")]
    dialer.add([ConfiguredPeer("two", "192.0.2.2")], replace=False, now=0)
    assert dialer.evaluate([], peers, 0, full="full") == ([], None)
    attempts, due = dialer.evaluate([], peers, 100)
    assert attempts == []
    for _ in range(2):
        assert due is not None
        assert due <= 100 + INTERVAL_UNREACHED_S
        attempts, due = dialer.evaluate([], peers, due)
        assert len(attempts) == 1


def test_forged_addresses_cost_a_bounded_number_of_dials() -> None:
    peer = Peer(TWO)
    liars = [
        ConnectionRecord(
            PeerName.from_int(n), f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}:1", True, True
        )
        for n in range(100, 100 + DISCOVERED_MAX + 500)
    ]
    peer.set_connections({record.remote: record for record in liars})
    dialer = _dialer()
    dialer.add([ConfiguredPeer("two", "192.0.2.2")], replace=False, now=0)
    attempts, due = dialer.evaluate([], [peer], 0)
    assert len(dialer.targets) <= DISCOVERED_MAX + 1
    assert ATTEMPTS_MAX <= len(attempts) <= ATTEMPTS_MAX + 1
    assert Attempt(ADDR, True) in attempts
    assert due == 1
    dialer.attempt_failed(attempts[0].addr, "x", 1)
    assert len(dialer.evaluate([], [peer], 1)[0]) <= 1


@pytest.mark.parametrize(
    ("answered", "most_s"), [(True, INTERVAL_MAX_S), (False, INTERVAL_UNREACHED_S)]
)
def test_interval_grows_to_its_maximum_and_starts_again(answered: bool, most_s: float) -> None:
    dialer = _dialer()
    peer = ConfiguredPeer("two", "192.0.2.2")
    dialer.add([peer], replace=False, now=0)
    now, waits = 0.0, []
    for _ in range(20):
        assert dialer.evaluate([], [], now)[0]
        if answered:
            dialer.ended(ADDR, "other password?", now)
        else:
            dialer.attempt_failed(ADDR, "timed out", now)
        due = dialer.targets[ADDR].try_after
        assert due is not None
        waits.append(due - now)
        now = due
    for index, wait in enumerate(waits):
        interval = min(2 * 1.5**index, most_s)
        assert interval / 2 <= wait <= interval * 1.5
    dialer.add([peer], replace=False, now=now)
    assert dialer.targets[ADDR].interval_s == 2
    assert dialer.targets[ADDR].try_after == now


def test_a_long_lived_connection_is_redialled_at_once() -> None:
    dialer = _dialer()
    dialer.add([ConfiguredPeer("two", "192.0.2.2")], replace=False, now=0)
    for held_s, at_once in ((10, False), (100, True)):
        dialer.targets.clear()
        dialer.evaluate([], [], 0)
        dialer.connected(ADDR)
        assert dialer.targets[ADDR].state is TargetState.CONNECTED
        dialer.ended(ADDR, "gone", held_s)
        assert bool(dialer.evaluate([], [], held_s)[0]) == at_once
        assert dialer.targets[ADDR].last_error == "gone"


def test_no_redial_until_the_user_adds_the_peer_again() -> None:
    dialer = _dialer()
    peer = ConfiguredPeer("two", "192.0.2.2")
    dialer.add([peer], replace=False, now=0)
    dialer.evaluate([], [], 0)
    dialer.ended(ADDR, "collision", 1, Redial.NEVER)
    assert dialer.evaluate([], [], 10_000) == ([], None)
    dialer.add([peer], replace=False, now=10_000)
    assert dialer.evaluate([], [], 10_000)[0] == [Attempt(ADDR, True)]


@pytest.mark.parametrize(
    ("text", "parsed"),
    [
        ("host", ("host", None)),
        ("host:6783", ("host", 6783)),
        ("192.0.2.1:1", ("192.0.2.1", 1)),
        ("2001:db8::1", ("2001:db8::1", None)),
        ("[2001:db8::1]", ("2001:db8::1", None)),
        ("[2001:db8::1]:5", ("2001:db8::1", 5)),
    ],
)
def test_peer_texts(text: str, parsed: tuple[str, int | None]) -> None:
    assert parse_peer_text(text) == parsed


@pytest.mark.parametrize(
    "text", ["", ":", ":6783", "host:", "host:x", "host:0", "host:65536", "[]"]
)
def test_bad_peer_texts(text: str) -> None:
    with pytest.raises(ConfigError, match="peer"):
        parse_peer_text(text)


@given(st.ip_addresses(), st.integers(0, 65535))
def test_addresses_survive(ip: object, port: int) -> None:
    assert split_addr(join_host_port(str(ip), port)) == (str(ip), port)


def test_timers_replace_cancel_and_come_in_order() -> None:
    timers: Timers[str] = Timers()
    assert timers.next_deadline() is None
    timers.set("a", 5)
    timers.set("b", 3)
    timers.set("a", 2)
    timers.set("c", 1)
    timers.cancel("c")
    assert timers.next_deadline() == 2
    assert list(timers.due(2.5)) == ["a"]
    assert list(timers.due(10)) == ["b"]
    assert timers.next_deadline() is None
    assert "a" not in timers


def test_a_deadline_that_is_put_off_keeps_its_early_entry() -> None:
    timers: Timers[int] = Timers()
    for when in range(10, 1000):
        timers.set_by(1, when)
    assert timers.next_deadline() == 10
    timers.set_by(1, 5)
    assert list(timers.due(7)) == [1]
    timers.set_by(1, 20)
    assert timers.next_deadline() == 20


def test_each_source_has_a_burst_and_then_a_rate() -> None:
    limits = RateLimits(20, 0.05, 100)
    assert all(limits.allow("a", 100.0) for _ in range(20))
    assert not limits.allow("a", 100.0)
    assert limits.allow("b", 100.0)
    assert limits.allow("a", 100.06)
    assert not limits.allow("a", 100.06)
    assert sum(limits.allow("a", 200.0) for _ in range(50)) == 20


def test_limits_remember_a_bounded_number_of_sources() -> None:
    limits = RateLimits(1, 1000.0, 10)
    assert limits.allow("first", 0.0)
    assert not limits.allow("first", 0.0)
    assert all(limits.allow(str(number), 0.0) for number in range(10))
    assert limits.allow("first", 0.0)
    assert not limits.allow("9", 0.0)


def test_configured_peers_take_turns_at_the_limit_of_dials() -> None:
    dialer = Dialer(US, port=6783, discovery=False, rng=random.Random(1), dials_max=4)
    dialer.add([ConfiguredPeer(str(n), f"192.0.2.{n}") for n in range(40)], replace=False, now=0)
    tried = set()
    for now in range(0, 50, 5):
        attempts, _ = dialer.evaluate([], [], now)
        assert len(attempts) == 4
        assert not dialer.evaluate([], [], now)[0]
        for attempt in attempts:
            tried.add(attempt.addr)
            dialer.attempt_failed(attempt.addr, "timed out", now + 5)
    assert len(tried) == 40
