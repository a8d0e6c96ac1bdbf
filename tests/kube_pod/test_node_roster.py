"""Tests of a cluster's member list: revocation by deleting a Node, and locking and unlocking."""

from __future__ import annotations

import msgspec
import pytest

from tests.members.hosts import key_of
from tests.sim.mesh.net import name_of
from weftnet.kube_pod import node_roster
from weftnet.kube_pod.node_roster import OUTSIDE, SETTLE_S, Cached, Listed, Lock, NodeRoster
from weftnet.mesh.connection.key_handshake import Keyless


def text(number, key=None):
    return str(Listed(name_of(number), key_of(key or number).public))


def roster_of(lock, *, was_open=True, has_password=False):
    cached = Cached(lock, was_open, {f"node{number}": text(number) for number in (1, 2)})
    return NodeRoster(key_of(1), cached, has_password=has_password)


def restarted(roster):
    stored = msgspec.json.decode(msgspec.json.encode(roster.cached), type=Cached)
    return NodeRoster(roster.key, stored, has_password=False)


def test_a_deleted_node_is_revoked_until_it_registers_again():
    roster = roster_of(Lock.LOCKED)
    assert not roster.refusal(name_of(2), key_of(2).public)
    assert roster.refusal(name_of(2), key_of(1).public)
    roster.remove("node2")
    roster = restarted(roster)
    assert roster.revoked == {name_of(2)}
    assert "its Node node2 was deleted" in roster.refusal(name_of(2), key_of(2).public)
    roster.put("node2", text(2, key="new"))
    assert not roster.revoked
    assert roster.refusal(name_of(2), key_of(2).public)


def test_a_node_that_lists_the_name_of_another_cannot_have_it_revoked():
    roster = roster_of(Lock.LOCKED)
    roster.put("node3", text(2))
    roster.remove("node3")
    assert not roster.revoked
    assert not roster.refusal(name_of(2), key_of(2).public)


def test_only_the_last_revocations_are_kept(monkeypatch):
    monkeypatch.setattr(node_roster, "REVOKED_MAX", 1)
    roster = roster_of(Lock.LOCKED)
    roster.remove("node1")
    roster.remove("node2")
    assert roster.revoked == {name_of(2)}
    assert roster.refusal(name_of(1), key_of(1).public)


def test_a_node_locks_once_all_routers_have_had_keys_for_a_while():
    roster = roster_of(Lock.UNLOCKED)
    for keyless_routers, now in ((False, 0), (True, 5), (False, 6), (False, 5 + SETTLE_S)):
        roster.advance(keyless_routers, now)
        assert roster.keyless is Keyless.ALL
    roster.advance(False, 6 + SETTLE_S)
    roster.advance(True, 99)
    assert restarted(roster).keyless is Keyless.NONE


@pytest.mark.parametrize(
    ("begins", "said", "keyless_nodes", "lock"),
    [
        (Lock.LOCKED, [], False, Lock.LOCKED),
        (Lock.LOCKED, [], True, Lock.UNLOCKED),
        (Lock.LOCKED, ["unlocked"], False, Lock.UNLOCKED),
        (Lock.LOCKED, ["unlocked", "locked"], True, Lock.LOCKED),
        pytest.param(Lock.LOCKED, [""], True, Lock.LOCKED, id="a Node of release 0.4"),
        (Lock.UNLOCKED, ["locked"], True, Lock.LOCKED),
        (Lock.UNLOCKED, [""], False, Lock.UNLOCKED),
    ],
)
def test_a_node_takes_the_clusters_lock_from_its_first_list(begins, said, keyless_nodes, lock):
    roster = NodeRoster(key_of(9), Cached(begins, was_open=True), has_password=False)
    for number, word in enumerate(said, 1):
        roster.put(f"node{number}", f"{text(number)} {word}")
    roster.adopt(keyless_nodes=keyless_nodes)
    roster.advance(True, 0)
    assert roster.lock is lock


def test_a_locked_node_follows_no_later_list():
    roster = restarted(roster_of(Lock.LOCKED))
    roster.put("node2", f"{text(2)} unlocked")
    roster.adopt(keyless_nodes=True)
    assert roster.keyless is Keyless.NONE


@pytest.mark.parametrize(("was_open", "has_password"), [(False, False), (True, True)])
def test_a_network_with_a_password_never_opens_on_its_way_to_keys(was_open, has_password):
    roster = roster_of(Lock.UNLOCKED, was_open=was_open, has_password=has_password)
    assert roster.keyless is Keyless.PASSWORD


def test_only_a_node_that_gives_its_key_up_unlocks():
    roster = roster_of(Lock.LOCKED, was_open=False)
    for source, said in (("node2", ""), ("node2", "junk"), (f"{OUTSIDE}a", f"{name_of(3)} none")):
        roster.put(source, said)
        assert roster.keyless is Keyless.NONE
    roster.put("node2", f"{name_of(2)} none")
    roster = restarted(roster)
    for now in (0, 2 * SETTLE_S):
        roster.advance(False, now)
    assert (roster.keyless, roster.revoked) == (Keyless.ALL, set())


def test_a_key_that_is_given_up_for_a_password_does_not_open_the_network():
    roster = roster_of(Lock.LOCKED)
    roster.put("node2", f"{name_of(2)} none password")
    assert (roster.keyless, restarted(roster).keyless) == (Keyless.PASSWORD, Keyless.PASSWORD)
