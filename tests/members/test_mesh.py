"""Tests of host keys on the simulated mesh: handshake, replication, partitions and migration."""

from __future__ import annotations

import random

import pytest

from tests.members.hosts import (
    NOW,
    ROOT,
    KeyedHost,
    admit,
    appointed,
    founder,
    host_of,
    joined,
    key_of,
    members_of,
    revoke,
)
from tests.sim.mesh.net import SimulatedMesh, name_of
from weftnet.contract.warnings import WarningCode
from weftnet.members import status
from weftnet.members.member_list import MemberList
from weftnet.members.records import Admit, Host
from weftnet.members.replication import Check
from weftnet.members.roster import SignedRoster
from weftnet.mesh import events
from weftnet.mesh.connection import intro, key_handshake
from weftnet.mesh.connection.key_handshake import Keyless

pytestmark = pytest.mark.sim

PASSWORD = {"password": b"secret"}


def network(count, *, line=False, **options):
    """Start an admin and its members; in a line each is connected only to the one before."""
    net, admin = SimulatedMesh(), founder()
    rosters = {1: admin} | {number: joined(admin, number) for number in range(2, count + 1)}
    hosts = {
        n: KeyedHost(net, n, each, discovery=not line, **options) for n, each in rosters.items()
    }
    for number in range(2, count + 1):
        hosts[number].host.connect(number - 1 if line else 1)
    net.run(10)
    assert net.agree()
    return net, hosts


def refusals(host: KeyedHost) -> str:
    return "\n".join(each.reason for each in host.host.seen(events.KeyRefused))


def test_members_connect_with_keys_and_get_the_whole_list():
    _, hosts = network(4)
    for number, each in hosts.items():
        assert each.keyed_neighbours() == [other for other in hosts if other != number]
        assert members_of(each.roster) == [1, 2, 3, 4]
    added = [one for each in hosts.values() for one in each.host.added.values()]
    assert len({one.key for one in added}) == len({one.transcript for one in added}) == 6
    assert all(one.encrypted and one.renews_keys and len(one.key) == 32 for one in added)


@pytest.mark.slow
def test_the_keys_of_a_connection_are_renewed():
    net, hosts = network(2)
    net.run(2 * 3600)
    (connection,) = hosts[1].host.core.local
    assert connection.renewal.current.number >= 2
    assert not hosts[1].host.seen(events.ConnectionGone)


@pytest.mark.parametrize("dials", [True, False], ids=["as the dialer", "as the acceptor"])
@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("no key", "the peer has no host key"),
        ("password", "the peer has no host key"),
        ("other network", "not a member of this network"),
        ("own admission", "not a member of this network"),
        ("other name", "as on a cloned disk"),
    ],
)
def test_a_stranger_does_not_connect(kind, reason, dials):
    net, hosts = network(2, **PASSWORD)
    copy = hosts[2].roster.list.copy()
    roster = {
        "other network": founder(root=key_of("rival"), number=9),
        "own admission": SignedRoster(key_of(9), copy),
        "other name": SignedRoster(key_of(2), copy),
    }.get(kind)
    if roster is not None:
        roster.refusal = roster.learn = lambda *_: ""
    stranger = KeyedHost(net, 9, roster, **(PASSWORD if kind == "password" else {}))
    stranger.host.connect(1) if dials else hosts[1].host.connect(9)
    net.run(20)
    assert not stranger.host.seen(events.ConnectionAdded) or not dials
    assert name_of(9) not in {each.peer for each in hosts[1].host.seen(events.ConnectionAdded)}
    assert reason in refusals(hosts[1])


def test_a_member_cannot_introduce_itself_under_another_name(monkeypatch):
    net, hosts = network(2)
    net.stop(hosts[2].host)

    def as_second(roster, name, *, outbound):
        return key_handshake.KeyHandshake(
            roster, name_of(2) if outbound else name, outbound=outbound
        )

    monkeypatch.setattr(intro, "KeyHandshake", as_second)
    KeyedHost(net, 9, SignedRoster(key_of(2), hosts[2].roster.list)).host.connect(1)
    net.run(5)
    assert hosts[1].host.neighbours() == []
    assert f"not listed with the name {name_of(9)}" in refusals(hosts[1])


@pytest.mark.slow
def test_a_revocation_reaches_a_thin_mesh_and_is_confirmed():
    net, hosts = network(12, full_mesh_limit=4)
    net.run(30)
    assert hosts[1].mesh.is_thin
    hosts[7].ignores_changes = True
    check = Check.of(1, revoke(hosts[1].roster, 7))
    confirmed = hosts[1].replication.confirmations[check] = set()
    others = [number for number in hosts if number not in (1, 7)]
    assert net.run_until(lambda: not hosts[7].host.neighbours(), 5) < 0.5
    net.run(1)
    hosts[1].replication.request(check, map(name_of, [7, *others]))
    net.run(40)
    assert confirmed == set(map(name_of, others))
    assert net.agree(1, *others)
    assert not hosts[7].host.neighbours()


def test_hosts_behind_a_revoked_relay_trust_it_until_they_meet_an_informed_member():
    net, hosts = network(4, line=True)
    hosts[3].ignores_changes = True
    hosts[3].roster.merge = lambda _: None
    revoke(hosts[1].roster, 3)
    net.run(120)
    assert (hosts[2].host.neighbours(), hosts[4].host.neighbours()) == ([1], [3])
    hosts[4].host.connect(2)
    net.run(1)
    assert hosts[4].host.neighbours() == [2]


def test_a_host_that_was_down_learns_of_its_revocation_from_the_refusal():
    net, hosts = network(3)
    net.stop(hosts[3].host)
    revoke(hosts[1].roster, 3)
    net.run(5)
    back = KeyedHost(net, 3, SignedRoster(key_of(3), hosts[3].roster.list))
    back.host.connect(2)
    net.run(1)
    assert [each.text for each in status.warnings(back.roster, back.mesh)] == [
        "this host is revoked"
    ]


def dials(host: KeyedHost) -> int:
    return len(host.host.seen(events.Dial))


def revoked_for_a_minute(**options):
    net, hosts = network(4, **options)
    before = SignedRoster(key_of(3), hosts[3].roster.list.copy())
    revoke(hosts[1].roster, 4)
    net.run(60)
    return net, hosts, before


@pytest.mark.parametrize("options", [{}, {"full_mesh_limit": 2}], ids=["full mesh", "thin mesh"])
def test_a_revoked_host_stops_dialling_until_it_is_invited_again(options):
    net, hosts, _ = revoked_for_a_minute(**options)
    count = dials(hosts[4])
    assert count
    net.run(1200)
    assert dials(hosts[4]) == count
    key = key_of("new")
    admin = hosts[1].roster
    admin.merge(admin.signed(Admit, [Host.of(name_of(4), "host4", key.public)], NOW + 1))
    hosts[4].use(SignedRoster(key, admin.list.copy()))
    net.run(10)
    assert net.agree()


def test_a_revoked_host_dials_once_more_on_request():
    net, hosts, before = revoked_for_a_minute()
    count = dials(hosts[4])
    hosts[4].host.connect(1)
    net.run(60)
    assert dials(hosts[4]) == count + 1
    hosts[3].roster.merge(before.with_admin(ROOT, host_of(4)))  # which overrides the revocation
    net.run(1)
    hosts[4].host.connect(1)
    net.run(10)
    assert hosts[4].keyed_neighbours() == [1, 2, 3]


def test_a_peer_that_only_says_that_a_host_is_revoked_is_dialled_again():
    net, hosts = network(3)
    net.stop(hosts[3].host)
    net.run(5)
    hosts[1].roster.refusal = lambda name, _: f"{name} is revoked" if name == name_of(3) else ""
    back = KeyedHost(net, 3, SignedRoster(key_of(3), hosts[3].roster.list))
    back.host.connect(1)
    back.host.connect(2)
    net.run(60)
    assert back.keyed_neighbours() == [2]
    count = dials(back)
    net.run(60)
    assert dials(back) > count


@pytest.mark.parametrize("kind", ["no key", "other network"])
def test_refused_handshakes_are_no_terminations_and_are_logged_once(kind):
    net, hosts = network(2)
    before = hosts[1].mesh.terminations
    roster = founder(root=key_of("rival"), number=9) if kind == "other network" else None
    stranger = KeyedHost(net, 9, roster)
    stranger.host.connect(1)
    net.run(120)
    assert len(hosts[1].host.seen(events.KeyRefused)) > 3
    assert (hosts[1].mesh.terminations, stranger.mesh.terminations) == (before, 0)
    assert sum(each.is_notable for each in hosts[1].host.seen(events.Close)) == 1
    net.stop(hosts[2].host)
    net.run(120)
    assert hosts[1].mesh.terminations == before + 1


def test_a_long_absent_host_accepts_newer_members_and_drops_no_kept_one():
    net, hosts = network(4)
    absent, neighbour = hosts[3], hosts[4]
    net.part({1, 2}, {3, 4})
    net.run(120)
    hosts[1].roster.merge(hosts[1].roster.with_admin(ROOT, host_of(2)))
    net.run(1)
    second = hosts[2].roster
    second.merge(second.without_admin(ROOT, host_of(1), (), NOW, revoke=True))
    newcomer = KeyedHost(net, 5, joined(second, 5))
    newcomer.host.connect(2)
    net.run(5)
    lost_before = len(absent.host.seen(events.ConnectionGone))
    net.part({1, 2}, {3, 4, 5})
    absent.host.connect(5)
    net.run(5)
    assert absent.keyed_neighbours() == [4, 5]
    assert len(absent.host.seen(events.ConnectionGone)) == lost_before
    assert members_of(absent.roster) == members_of(neighbour.roster) == [2, 3, 4, 5]
    assert not list(status.warnings(absent.roster, absent.mesh))


def test_a_long_absent_host_gets_a_former_admins_revocations_with_the_list(monkeypatch):
    net, hosts = network(3)
    absent, first, second = hosts[3], hosts[1].roster, hosts[2].roster
    net.part({1, 2}, {3})
    net.run(120)
    first.merge(first.with_admin(ROOT, host_of(2)))
    net.run(1)
    admit(second, 6)
    net.run(1)
    revoke(first, 6)
    net.run(1)
    second.merge(second.without_admin(ROOT, host_of(1), (), NOW, revoke=True))
    KeyedHost(net, 5, joined(second, 5)).host.connect(2)
    net.run(5)
    net.part({1, 2}, {3, 5})
    seen, on_unicast = set(), absent.replication.on_unicast

    def note_members(*message):
        on_unicast(*message)
        seen.update(members_of(absent.roster))

    monkeypatch.setattr(absent.replication, "on_unicast", note_members)
    absent.host.connect(5)
    net.run(5)
    assert members_of(absent.roster) == [2, 3, 5]
    assert 6 not in seen


@pytest.mark.slow
def test_a_removed_admins_admissions_lapse_with_a_warning_and_its_revocations_stay():
    net, hosts = network(4)
    admin = hosts[1].roster
    admin.merge(admin.with_admin(ROOT, host_of(2)))
    net.run(1)
    net.part({1}, {2, 3, 4})
    net.run(120)
    admit(hosts[2].roster, 5)
    revoke(hosts[2].roster, 4)
    admin.merge(admin.without_admin(ROOT, host_of(2), (), NOW, revoke=True))
    net.run(1)
    assert members_of(hosts[3].roster) == [1, 2, 3, 5]
    net.heal()
    net.run(120)
    assert members_of(hosts[3].roster) == members_of(admin) == [1, 3]
    assert hosts[3].roster.revoked == {name_of(2), name_of(4), name_of(5)}
    (lapsed,) = status.warnings(hosts[3].roster, hosts[3].mesh)
    assert (lapsed.code, "(host5)" in lapsed.text) == (WarningCode.RECORDS_LAPSED, True)
    revoke(admin, 5)
    net.run(1)
    assert not list(status.warnings(hosts[3].roster, hosts[3].mesh))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_changes_in_random_partitions_reach_all_members(seed):
    rng = random.Random(seed)
    net, hosts = network(6)
    appointed(hosts[1].roster, 2)
    net.run(1)
    for number in range(10, 16):
        group = set(rng.sample(sorted(hosts), 3))
        net.part(group, hosts.keys() - group)
        admit(hosts[rng.choice((1, 2))].roster, number)
        revoke(hosts[rng.choice((1, 2))].roster, rng.randrange(10, 16))
        net.run(rng.choice((1, 100)))
    net.heal()
    net.run(500)
    assert len({each.roster.list.digest for each in hosts.values()}) == 1
    assert len(hosts[6].roster.list.ids()) > 5 + 6


def test_a_revoked_host_that_the_root_key_appoints_on_an_old_list_is_named():
    net, hosts = network(3)
    stale = SignedRoster(key_of(3), hosts[3].roster.list.copy())
    revoke(hosts[1].roster, 2)
    net.run(1)
    hosts[3].roster.merge(stale.with_admin(ROOT, host_of(2)))
    net.run(1)
    (back,) = status.warnings(hosts[1].roster, hosts[1].mesh)
    assert (back.code, "(host2)" in back.text) == (WarningCode.RECORDS_LAPSED, True)


def test_ends_with_different_root_keys_refuse_each_other_whatever_keys_they_list():
    net, hosts = network(2)
    other = founder(root=key_of("new"))
    admit(other, 2)
    hosts[1].use(other)
    net.run(30)
    assert hosts[1].host.neighbours() == hosts[2].host.neighbours() == []
    assert "its root key is" in refusals(hosts[2])


def password_network(count=3):
    net = SimulatedMesh()
    hosts = {number: KeyedHost(net, number, None, **PASSWORD) for number in range(1, count + 1)}
    for number in range(2, count + 1):
        hosts[number].host.connect(1)
    net.run(10)
    return net, hosts


@pytest.mark.slow
def test_listed_pairs_change_to_keys_one_at_a_time_and_are_never_apart():
    net, hosts = password_network(5)
    hosts[1].use(founder(Keyless.PASSWORD))
    net.run(1)
    assert all(each.roster.list.network == ROOT.public for each in hosts.values())
    admit(hosts[1].roster, 2, 3, 4)

    def are_listed_pairs_keyed():
        for each in hosts.values():
            assert sum(one.is_upgrade for one in each.host.core.connections()) <= 1
        return all(len(hosts[number].keyed_neighbours()) == 3 for number in (1, 2, 3, 4))

    assert net.run_until(are_listed_pairs_keyed, 30) < 5
    net.run(5)
    assert (hosts[5].host.neighbours(), hosts[5].keyed_neighbours()) == ([1, 2, 3, 4], [])
    assert not any(each.host.seen(events.PeersGone) for each in hosts.values())

    hosts[1].roster.merge(hosts[1].roster.with_keyless(ROOT, Keyless.NONE))
    net.run(60)
    assert net.agree(1, 2, 3, 4)
    assert hosts[5].host.neighbours() == []
    hosts[1].roster.merge(hosts[1].roster.with_keyless(ROOT, Keyless.PASSWORD))
    net.run(20)
    assert hosts[5].host.neighbours() == [1, 2, 3, 4]


def test_rival_root_keys_stay_connected_by_the_password():
    net = SimulatedMesh()
    one = KeyedHost(net, 1, founder(Keyless.PASSWORD), **PASSWORD)
    other = KeyedHost(net, 2, founder(Keyless.PASSWORD, key_of("rival"), 2), **PASSWORD)
    other.host.connect(1)
    assert net.run_until(lambda: one.host.neighbours() == [2], 10) < 0.5
    net.run(600)
    assert (one.keyed_neighbours(), members_of(one.roster)) == ([], [1])
    assert other.host.dials == 2


@pytest.mark.parametrize(("options", "keyless"), [({}, Keyless.ALL), (PASSWORD, Keyless.NONE)])
def test_a_list_is_taken_only_on_the_passwords_authority_and_unlocked(options, keyless):
    net = SimulatedMesh()
    one, other = (KeyedHost(net, number, None, **options) for number in (1, 2))
    other.host.connect(1)
    net.run(5)
    one.ignores_changes = True
    one.use(founder(keyless))
    net.run(100)
    assert (other.roster, other.host.neighbours()) == (None, [1])


def test_a_host_without_the_password_never_connects_unencrypted_in_an_unlocked_network():
    net, admin = SimulatedMesh(), founder(Keyless.PASSWORD)
    newcomer = KeyedHost(net, 2, joined(admin, 2))
    KeyedHost(net, 1, admin, **PASSWORD)
    KeyedHost(net, 9, None).host.connect(2)
    newcomer.host.connect(1, 9)
    net.run(30)
    assert newcomer.host.neighbours() == newcomer.keyed_neighbours() == [1]


def test_a_list_crosses_a_router_that_does_not_know_the_channel():
    net = SimulatedMesh()
    one, far = (KeyedHost(net, number, None, discovery=False, **PASSWORD) for number in (1, 3))
    net.add(2, discovery=False, **PASSWORD).connect(1, 3)
    net.run(5)
    one.use(founder(Keyless.PASSWORD))
    net.run(70)
    assert isinstance(far.roster.list, MemberList)
