"""Tests of the addresses learned from pods' DNS responses: lifetime, limits and persistence."""

from __future__ import annotations

from pathlib import Path

import pytest

from weftnet.policy.domains import journal
from weftnet.policy.domains.journal import Journal
from weftnet.policy.domains.learned import ENTRIES_KEPT, LearnedAddresses, Subject
from weftnet.policy.domains.resolvers import Resolvers
from weftnet.policy.domains.responses import Resolution
from weftnet.policy.rules.model import Domains

PEER, OTHER_PEER = Domains(("*.a.io",)), Domains(("www.a.io",))
ONE, TWO, TARGET = "10.32.0.1", "10.32.0.2", "192.0.2.1"
SUBJECTS = {ONE: Subject("one", frozenset({PEER})), TWO: Subject("two", frozenset({PEER}))}
RESOLVERS = Resolvers(frozenset({("10.32.0.53", 53)}))


@pytest.fixture
def learned() -> LearnedAddresses:
    """Two pods, of which the first has resolved www.a.io at time 0, for 100 s."""
    made = LearnedAddresses(minimum_s=60)
    made.set_subjects(SUBJECTS)
    assert made.learn(ONE, Resolution("www.a.io", {TARGET: 100}), 0)
    assert made.take_changes() == {(PEER, ONE, TARGET): True}
    return made


def test_only_names_of_the_pods_rules_are_learned(learned: LearnedAddresses) -> None:
    assert not learned.learn(ONE, Resolution("b.io", {TARGET: 100}), 0)
    assert not learned.learn("10.32.0.9", Resolution("www.a.io", {TARGET: 100}), 0)
    assert (learned.names_of(ONE), learned.names_of(TWO)) == ({TARGET: ("www.a.io",)}, {})


@pytest.mark.parametrize(("ttl_s", "lasts_s"), [(0, 120), (300, 330), (2**31 - 1, 86430)])
def test_a_response_extends_the_time(learned: LearnedAddresses, ttl_s: int, lasts_s: int) -> None:
    assert not learned.learn(ONE, Resolution("www.a.io", {TARGET: ttl_s}), 10)
    assert not learned.expire(10 + lasts_s - 1)
    assert learned.expire(10 + lasts_s)
    assert learned.take_changes() == {(PEER, ONE, TARGET): False}


def test_an_address_lasts_as_long_as_one_of_its_names(learned: LearnedAddresses) -> None:
    learned.learn(ONE, Resolution("cdn.a.io", {TARGET: 1000}), 0)
    assert learned.expire(500)
    assert learned.take_changes() == {}
    assert learned.expire(2000)
    assert learned.take_changes() == {(PEER, ONE, TARGET): False}


def test_entries_outlast_policies_but_not_the_pod(learned: LearnedAddresses) -> None:
    learned.set_subjects({ONE: Subject("one")})
    assert learned.take_changes() == {(PEER, ONE, TARGET): False}
    learned.set_subjects({ONE: Subject("one", frozenset({PEER}))})
    assert learned.take_changes() == {(PEER, ONE, TARGET): True}
    learned.set_subjects({ONE: Subject("one", frozenset({PEER, OTHER_PEER}))})
    assert learned.take_changes() == {(OTHER_PEER, ONE, TARGET): True}
    learned.set_subjects({ONE: Subject("heir", frozenset({PEER}))})
    assert learned.take_changes() == {(each, ONE, TARGET): False for each in (PEER, OTHER_PEER)}


def test_use_extends_the_time_for_that_pod_and_its_latest_name(learned: LearnedAddresses) -> None:
    learned.learn(ONE, Resolution("cdn.a.io", {TARGET: 100}), 10)
    learned.learn(TWO, Resolution("www.a.io", {TARGET: 100}), 10)
    for now in range(50, 1001, 50):
        learned.note_use({(ONE, TARGET), (TWO, "192.0.2.9")}, now)
        learned.expire(now + 49)
    assert (learned.names_of(ONE), learned.names_of(TWO)) == ({TARGET: ("cdn.a.io",)}, {})
    assert learned.expire(1060)


def test_a_pod_pushes_out_only_its_own_idle_entries() -> None:
    learned = LearnedAddresses()
    learned.set_subjects(SUBJECTS)
    learned.learn(ONE, Resolution("www.a.io", {TARGET: 0}), 0)
    kept = {"192.0.2.2": 5000, "192.0.2.3": 0}
    learned.learn(TWO, Resolution("www.a.io", kept), 0)
    learned.note_use({(TWO, "192.0.2.3")}, 300)
    for number in range(ENTRIES_KEPT + 8):
        learned.learn(TWO, Resolution(f"n{number}.a.io", {TARGET: 100}), 400 + number / 100)
    assert not learned.expire(500)

    learned = LearnedAddresses(learned.take_unsaved(), 550)
    learned.set_subjects(SUBJECTS)
    assert learned.expire(600)
    assert (len(learned), learned.evicted) == (ENTRIES_KEPT + 1, 10)
    names = learned.names_of(TWO)
    assert {"n9.a.io", "n10.a.io"} & set(names.pop(TARGET)) == {"n10.a.io"}
    assert names.keys() == kept.keys()
    assert learned.names_of(ONE)[TARGET] == ("www.a.io",)


def test_a_restart_keeps_what_was_allowed(learned: LearnedAddresses, tmp_path: Path) -> None:
    file = Journal(tmp_path)
    assert file.needs_rewrite(RESOLVERS, 1)
    file.write(learned.take_unsaved(), RESOLVERS)
    assert not file.needs_rewrite(RESOLVERS, 1)
    learned.learn(ONE, Resolution("short.a.io", {"192.0.2.2": 0}), 0)
    learned.learn(TWO, Resolution("www.a.io", {TARGET: 100}), 0)
    learned.expire(70)
    file.write(learned.take_unsaved())
    with (tmp_path / journal.FILE).open("ab") as torn:
        torn.write(b'["10.32.0.1", "on')

    resolvers, entries = Journal(tmp_path).load()
    later = LearnedAddresses(entries, 5000, 60)
    later.set_subjects(SUBJECTS | {TWO: Subject("heir", frozenset({PEER}))})
    assert resolvers == RESOLVERS
    assert not later.expire(5059)
    assert later.take_changes() == {(PEER, ONE, TARGET): True}
    assert later.expire(5060)


def test_entries_end_with_the_boot(
    learned: LearnedAddresses, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Journal(tmp_path).write(list(learned), RESOLVERS)
    monkeypatch.setattr(journal, "boot_id", lambda: "another")
    assert Journal(tmp_path).load() == (RESOLVERS, [])


@pytest.mark.parametrize("content", [b"", b"\xff\xfe", b"[]\n", b'{"boot": 1}\n'])
def test_a_damaged_journal_is_empty(tmp_path: Path, content: bytes) -> None:
    (tmp_path / journal.FILE).write_bytes(content)
    assert Journal(tmp_path).load() == (Resolvers(), [])


def test_a_long_journal_is_due_for_compaction(learned: LearnedAddresses, tmp_path: Path) -> None:
    file = Journal(tmp_path)
    file.write([], RESOLVERS)
    file.write(list(learned) * 2000)
    assert file.needs_rewrite(RESOLVERS, 1)
    assert not file.needs_rewrite(RESOLVERS, 2000)


def test_the_journal_outlasts_a_disk_that_refuses_it(
    learned: LearnedAddresses, tmp_path: Path
) -> None:
    places = tmp_path / "missing", tmp_path / "socket"
    file = Journal(*places)
    file.write([], RESOLVERS)
    file.write(entries := list(learned))
    assert entries
    assert Journal(*places).load() == (RESOLVERS, entries)
