"""Tests of the member list: its rules, its limits, and that the order of records is irrelevant."""

from __future__ import annotations

import random

import msgspec
import pytest

from tests.members.hosts import (
    NOW,
    ROOT,
    admit,
    appointed,
    founder,
    host_of,
    key_of,
    members_of,
    revoke,
)
from tests.sim.mesh.net import name_of
from weftnet.base.errors import ConfigError
from weftnet.members import member_list, roster
from weftnet.members.member_list import Change, MemberList
from weftnet.members.records import (
    ADMINS_MAX,
    TIME_MAX,
    Admit,
    Host,
    InvalidRecordError,
    Leave,
    Revoke,
    Signed,
    sign,
)
from weftnet.members.roster import SignedRoster
from weftnet.mesh.connection.key_handshake import Keyless


def act_at_random(rng: random.Random, rosters: list[SignedRoster]) -> Change | None:
    """Let one host make a change by its own list, which may be behind the others'."""
    actor, number = rng.choice(rosters), rng.randrange(1, 10)
    choice = rng.random()
    try:
        if choice < 0.4:
            change = actor.signed(Admit, [host_of(number)], NOW)
        elif choice < 0.65:
            change = actor.signed(Revoke, [host_of(number)], NOW)
        elif choice < 0.85:
            change = actor.with_admin(ROOT, host_of(rng.randrange(1, len(rosters) + 1)))
        else:
            admin, dropped = rng.choice(actor.list.admins.admins), {key_of(number).public}
            change = actor.without_admin(ROOT, admin, dropped, NOW, revoke=rng.random() < 0.5)
    except ConfigError:
        return None
    actor.merge(change)
    return change


def state(members: MemberList):
    digests = members.digest, members.extra_digest, members.revoked_digest
    return digests, members.admins, sorted(members.members), sorted(members.revocations)


@pytest.mark.parametrize("seed", range(25))
def test_any_order_of_records_gives_the_same_members(seed):
    rng, first = random.Random(seed), founder()
    start = first.list.signed_admins
    rosters = [first, *(SignedRoster(key_of(n), first.list.copy()) for n in (2, 3))]
    changes = []
    for _ in range(25):
        if (change := act_at_random(rng, rosters)) is not None:
            changes.append(change)
            for each in rosters:  # the root key is used at one place at a time
                each.merge(change if rng.random() < 0.5 else Change(change.admins))
    single = [Change(each.admins, (), (record,)) for each in changes for record in each.records]
    single += [Change(each.admins) for each in changes]
    results = []
    for _ in range(6):
        members = MemberList(start)
        for change in rng.sample(single, len(single)) + rng.sample(single, 3):
            members.merge(change)
        for change in single:  # as a comparison of digests does, for a record that came too early
            members.merge(change)
        results.append(state(members))
    assert all(each == results[0] for each in results)


@pytest.mark.parametrize("seed", range(25))
def test_partitions_with_rival_uses_of_the_root_key_agree_after_they_meet(seed):
    rng, first = random.Random(seed), founder()
    rosters = [first, *(SignedRoster(key_of(n), first.list.copy()) for n in (2, 3, 4))]
    for _ in range(30):
        act_at_random(rng, rosters)
        if rng.random() < 0.3:
            one, other = rng.sample(rosters, 2)
            one.merge(other.list.without())
    for one, other in [(a, b) for _ in range(2) for a in rosters for b in rosters]:
        one.merge(other.list.without({*one.list.ids(), *one.list.ids(extra=True)}))
    assert all(state(each.list) == state(first.list) for each in rosters)
    assert all(first.list.admits(each.peer, each.key) for each in first.list.admins.admins)
    assert first.list.revocations.keys().isdisjoint(key for _, key in first.list.members)


def test_a_revocation_beats_any_admission_and_the_name_returns_with_a_new_key():
    admin = founder()
    other = appointed(admin, 2)
    revoke(admin, 3)
    admin.merge(admit(other, 3))
    assert members_of(admin) == [1, 2]
    assert admin.revoked == {name_of(3)}
    admin.merge(admin.signed(Admit, [host_of(3, key="new")], NOW))
    assert not admin.revoked
    assert not admin.refusal(name_of(3), key_of("new").public)
    assert "is revoked" in admin.refusal(name_of(3), key_of(3).public)


def test_a_listed_key_under_another_name_is_called_a_clone():
    admin = founder()
    admit(admin, 2, 3)
    assert "as on a cloned disk" in admin.refusal(name_of(3), key_of(2).public)


def test_a_stolen_admin_revokes_members_but_no_admin():
    admin = founder()
    admit(admin, 3)
    thief = appointed(admin, 2)
    admit(thief, 4)
    admin.merge(revoke(thief, 1, 3))
    admin.merge(thief.list.without())
    assert members_of(admin) == [1, 2, 4]


def test_the_records_of_a_revoked_admin_lapse_and_those_kept_are_signed_again():
    admin = founder()
    admit(admin, 6)
    thief = appointed(admin, 2)
    for change in (admit(thief, 3, 4), revoke(thief, 6, 1)):
        admin.merge(change)
    assert {each.nick for each in admin.invited_by(host_of(2))} == {"host3", "host4"}
    admin.merge(admin.without_admin(ROOT, host_of(2), {key_of(4).public}, NOW, revoke=True))
    assert members_of(admin) == [1, 3]
    assert admin.revoked == set(map(name_of, (2, 4, 6)))
    assert not admin.list.lapsed
    assert key_of(1).public not in {entry.key for _, entry in admin.list.entries(Revoke)}

    backdated = admit(thief, 5)
    admin.merge(backdated)
    appointed(admin, 2)  # the root key has revoked this key for good
    admin.merge(backdated)
    admin.merge(thief.list.without())
    assert members_of(admin) == [1, 3]


def test_a_second_term_revives_no_admission_of_the_first():
    admin = founder()
    other = appointed(admin, 2)
    admin.merge(admin.without_admin(ROOT, host_of(2), (), NOW, revoke=False))
    appointed(admin, 2)
    admit(other, 5)
    admin.merge(other.list.without())
    assert members_of(admin) == [1, 2]


def test_a_removed_admin_stays_a_member_unless_it_is_revoked():
    admin = founder()
    admin.merge(admit(appointed(admin, 2), 3))
    admin.merge(admin.without_admin(ROOT, host_of(2), (), NOW, revoke=False))
    assert (members_of(admin), len(admin.list.admins.admins)) == ([1, 2, 3], 1)
    with pytest.raises(ConfigError, match="cannot remove itself"):
        admin.without_admin(ROOT, host_of(1), (), NOW, revoke=False)


def test_only_the_root_key_changes_the_admins():
    admin = founder()
    with pytest.raises(ConfigError, match="the network's root key is"):
        admin.with_admin(key_of(1), host_of(2))
    forged = msgspec.structs.replace(admin.list.admins, epoch=9, keyless=Keyless.ALL)
    with pytest.raises(InvalidRecordError, match="root key has not signed"):
        admin.merge(Change(sign(forged, key_of(1), ROOT.public)))
    with pytest.raises(InvalidRecordError, match="another network"):
        admin.merge(Change(founder(root=key_of("rival")).list.signed_admins))


def test_a_forged_record_spoils_its_whole_message():
    admin, other = founder(), founder()
    good = admit(other, 2).records[0]
    entry = Admit(name_of(3).octets, "", key_of(3).public, key_of(1).public, 1)
    of_other_network = sign(entry, key_of(1), key_of("rival").public)
    revocation = revoke(other, 4).records[0]
    other_kind = Signed(revocation.body.replace(b"\xa6revoke", b"\xa5admit"), revocation.signature)
    for bad in (sign(entry, key_of(3), ROOT.public), of_other_network, other_kind):
        with pytest.raises(InvalidRecordError, match="wrong signature"):
            admin.merge(Change(admin.list.signed_admins, (good, bad)))
    assert members_of(admin) == [1]


def test_one_admin_cannot_use_up_the_quota_of_another(monkeypatch):
    for module in (member_list, roster):
        monkeypatch.setattr(module, "SIGNED_MAX", 8)
    admin = founder()
    thief = appointed(admin, 2)
    hosts = [host_of(number) for number in range(10, 40)]
    flood = [
        *thief._sign(Admit, hosts, NOW),
        *thief._sign(Revoke, map(host_of, range(50, 80)), NOW),
    ]
    copy = admin.list.copy()
    for members, records in ((admin.list, flood), (copy, flood[::-1])):
        for record in records:
            members.merge(Change(members.signed_admins, (record,)))
    assert state(copy) == state(admin.list)
    assert len(admin.list.ids()) == 16

    dropped = {each.key for each in hosts}
    admin.merge(admin.without_admin(ROOT, host_of(2), dropped, NOW, revoke=True))
    assert members_of(admin) == [1]
    revoke(admin, 3)
    admit(admin, *range(100, 108))
    with pytest.raises(ConfigError, match="limit of 8 admissions"):
        admit(admin, 108)


def test_the_longest_records_are_within_their_limits():
    admin = founder()
    longest = [Host.of(name_of(n), "\U0001f600" * 255, key_of(n).public) for n in range(2, 20)]
    admin.merge(admin.signed(Revoke, longest[-1:], NOW))
    admin.merge(admin.admitting(longest[-3], bytes(8), TIME_MAX, NOW))
    for host in longest[: ADMINS_MAX - 1]:
        admin.merge(admin.with_admin(ROOT, host))
    admin.merge(admin.without_admin(ROOT, longest[0], (), NOW, revoke=True))
    admin.merge(admin.with_admin(ROOT, longest[ADMINS_MAX]))
    whole = msgspec.msgpack.encode(admin.list.without())
    assert msgspec.msgpack.decode(whole, type=Change) == admin.list.without()
    with pytest.raises(ConfigError, match="at most 8 admins"):
        admin.with_admin(ROOT, longest[-2])


def meet(*rosters: SignedRoster) -> None:
    for one, other in [(a, b) for _ in range(2) for a in rosters for b in rosters]:
        one.merge(other.list.without())
    assert all(state(each.list) == state(rosters[0].list) for each in rosters)


def test_the_root_key_on_an_old_list_undoes_no_revocation_and_no_lock():
    admin = founder(Keyless.PASSWORD)
    admit(admin, 3, 4)
    thief = appointed(admin, 2)
    stale = SignedRoster(key_of(3), admin.list.copy())
    admin.merge(admin.with_keyless(ROOT, Keyless.NONE))
    revoke(admin, 4)
    admin.merge(admin.without_admin(ROOT, host_of(2), (), NOW, revoke=True))
    for number in (3, 5):
        stale.merge(stale.with_admin(ROOT, host_of(number)))
    stale.merge(stale.without_admin(ROOT, host_of(1), (), NOW, revoke=False))
    assert stale.list.rank > admin.list.rank

    thief.merge(stale.list.without())
    admin.learn(thief.credentials_of(key_of(2).public), name_of(2), key_of(2).public)
    assert "is revoked" in admin.refusal(name_of(2), key_of(2).public)
    meet(admin, stale)
    assert (members_of(stale), stale.keyless) == ([1, 3, 5], Keyless.NONE)
    stale.merge(admit(thief, 6))
    stale.merge(stale.with_keyless(ROOT, Keyless.PASSWORD))
    assert (members_of(stale), stale.keyless) == ([1, 3, 5], Keyless.PASSWORD)


def test_a_former_admins_revocation_is_taken_only_from_a_member():
    admin = founder()
    admit(admin, 3, 4)
    thief = appointed(admin, 2)
    admin.merge(admin.without_admin(ROOT, host_of(2), (), NOW, revoke=True))
    records = revoke(thief, 3).records
    shown = msgspec.msgpack.encode(
        {"admins": admin.list.signed_admins, "records": records, "extra": records}
    )
    admin.learn(shown, name_of(2), key_of(2).public)
    assert members_of(admin) == [1, 3, 4]
    admin.learn(shown, name_of(4), key_of(4).public)
    assert members_of(admin) == [1, 4]


def test_a_host_leaves_by_its_own_key_and_ends_no_token():
    admin = founder()
    admit(admin, 2, 3)
    before = admin.list.revoked_digest
    leaves = {n: SignedRoster(key_of(n), admin.list).leave(name_of(n), "") for n in (1, 2, 9)}
    forged = sign(Leave(name_of(3).octets, "", key_of(3).public), key_of(2), ROOT.public)
    with pytest.raises(InvalidRecordError, match="wrong signature"):
        admin.merge(Change(admin.list.signed_admins, (), (forged,)))
    for change in leaves.values():
        admin.merge(change)
    assert (members_of(admin), admin.since) == ([3], 0)
    assert (admin.former, admin.revoked) == ({name_of(1), name_of(2)}, set())
    assert len(admin.list.ids(extra=True)) == 2, "a stranger's record takes no room"
    assert admin.list.revoked_digest == before


@pytest.mark.parametrize("skew_s", [0, 3600, -3600])
def test_only_a_use_after_a_revocation_of_a_token_from_before_it_is_void(skew_s):
    admin = founder()
    admit(admin, 3)
    other = appointed(admin, 2)
    old = other.list.time(2000 + skew_s)
    other.merge(other.admitting(host_of(4), b"old", old, 2010 + skew_s))
    meet(admin, other)
    admin.merge(admin.signed(Revoke, [host_of(3)], 2020))
    other.merge(other.admitting(host_of(5), b"old", old, 9000 + skew_s))
    new = other.list.time(9010 + skew_s)
    other.merge(other.admitting(host_of(6), b"new", new, 9020 + skew_s))
    meet(admin, other)
    assert members_of(admin) == [1, 2, 4, 6]
    assert "a token that the revocation of" in admin.refusal(name_of(5), key_of(5).public)


def test_an_unknown_extra_record_is_ignored():
    admin = founder()
    unknown = Signed(msgspec.msgpack.encode({"type": "later"}), bytes(64))
    assert admin.list.merge(Change(admin.list.signed_admins, (), (unknown,))) is None
