"""Tests of the offers and answers that set up a direct path, in a line of three simulated nodes."""

from __future__ import annotations

from ipaddress import ip_network

import pytest

from tests.members.hosts import ROOT, admit, founder, key_of, revoke
from tests.sim.mesh.net import PORT, SimulatedMesh, ip_of, name_of
from weftnet.base.ip import Family
from weftnet.contract.features import Feature
from weftnet.contract.ipc import OpenPath, PathCandidate, PathRefused, PathWanted
from weftnet.control.paths import messages, offers
from weftnet.control.paths.offers import PathOffers
from weftnet.members.roster import SignedRoster
from weftnet.mesh.connection.key_handshake import Keyless

BOTH = "aes-256-gcm secretbox"


class ThreeHostsInLine:
    """The hosts 1 and 3, which only have a connection to 2; 2 knows nothing of paths."""

    def __init__(self, first=None, last=None, *, ciphers=BOTH, middle=None):
        self.net = SimulatedMesh()
        self.offers, self.to_router = {}, {1: [], 3: []}
        self.has_router = True
        self.net.add(2, discovery=False, **(middle or first or {}))
        for number, options in ((1, first), (3, first if last is None else last)):
            host = self.net.add(number, families=[Family.IPV4], discovery=False, **(options or {}))
            host.mesh.describe(features=(Feature.PATHS,))
            self.offers[number] = PathOffers(host.mesh, ciphers, self._router_of(number))
            host.connect(2)
        self.net.run(25.0)

    def _router_of(self, number):
        return lambda message: self.has_router and not self.to_router[number].append(message)

    def want(self, number, other, failures=0):
        self.offers[number].wanted(PathWanted(name_of(other).octets, failures))

    def agree(self, failures=0) -> tuple[OpenPath, OpenPath]:
        self.want(1, 3, failures)
        self.net.run(1.0)
        (ours,), (theirs,) = self.to_router[1], self.to_router[3]
        self.to_router = {1: [], 3: []}
        assert (ours.uid, ours.key, ours.cipher) == (theirs.uid, theirs.key, theirs.cipher)
        assert (ours.vni_in, ours.vni_out) == (theirs.vni_out, theirs.vni_in)
        assert (ours.outbound, theirs.outbound) == (True, False)
        return ours, theirs


def test_without_a_password_the_path_is_unencrypted():
    ours, _ = ThreeHostsInLine().agree()
    assert (ours.cipher, ours.key) == ("none", b"")
    assert ours.candidates == (PathCandidate(ip_of(3), PORT, own=True),)


@pytest.mark.parametrize("ciphers", [BOTH, "secretbox"])
def test_each_path_has_its_own_key(ciphers):
    line = ThreeHostsInLine({"password": b"secret"}, ciphers=ciphers)
    first, second = line.agree()[0], line.agree()[0]
    assert (first.cipher, len(first.key)) == (ciphers.split()[0], 32)
    assert first.key != second.key
    assert first.key.hex() not in repr(first)
    assert "key=" not in repr(first)
    assert first.renews_keys


def test_a_password_change_leaves_one_in_common():
    old = {"password": b"old"}
    assert (
        ThreeHostsInLine({"password": b"new", "old_password": b"old"}, old, middle=old)
        .agree()[0]
        .key
    )


def test_ends_without_a_common_password_get_no_path():
    line = ThreeHostsInLine(
        {"password": b"a"}, {"password": b"b"}, middle={"password": b"a", "old_password": b"b"}
    )
    line.want(1, 3)
    line.net.run(1.0)
    assert line.to_router == {
        1: [PathRefused(name_of(3).octets, offers.OTHER_PASSWORD)],
        3: [],
    }


def test_only_trust_on_both_sides_leaves_it_unencrypted():
    sealed = {"password": b"secret"}
    trusting = sealed | {"trusted_subnets": (ip_network("10.0.0.0/24"),)}
    line = ThreeHostsInLine(trusting)
    assert [(each.key, each.trusted) for each in line.agree()] == [(b"", ("10.0.0.0/24",))] * 2
    assert line.agree(failures=1)[0].key
    assert ThreeHostsInLine(trusting, sealed).agree()[0].key
    assert ThreeHostsInLine(sealed, trusting).agree()[0].key


def test_of_two_offers_at_once_that_of_the_lower_name_counts():
    line = ThreeHostsInLine()
    line.want(3, 1)
    line.agree()


def test_peers_that_cannot_have_a_path_are_named():
    line = ThreeHostsInLine()
    line.net.hosts[3].mesh.describe(features=())
    line.net.add(4, discovery=False).connect(2)
    line.net.run(25.0)
    line.want(1, 2)
    line.want(1, 4)
    line.want(1, 3)
    assert [each.reason for each in line.to_router[1]] == [
        offers.NOT_SUPPORTED,
        offers.TURNED_OFF,
    ]


def test_a_node_without_a_router_does_not_answer():
    line = ThreeHostsInLine()
    for _ in range(2 * offers.OFFERS_MAX + 1):
        line.has_router = True
        line.want(1, 3)
        line.has_router = False
        line.net.run(1.01)
    assert line.to_router == {1: [PathRefused(name_of(3).octets, offers.NO_ANSWER)], 3: []}


def test_only_a_neighbour_says_how_it_sees_us():
    line = ThreeHostsInLine()
    for source, ip in ((2, "11.0.0.3"), (1, "11.0.0.9"), (2, "127.0.0.1")):
        seen = messages.encode(messages.Seen(messages.pack_endpoint(ip, 40000)))
        line.offers[3].on_unicast(name_of(source), seen, line.net.now)
    assert set(line.agree()[0].candidates) == {
        PathCandidate(ip_of(3), PORT, own=True),
        PathCandidate("11.0.0.3", 40000, own=False),
    }


def test_a_late_copy_of_an_offer_does_not_replace_its_path():
    line, offer = ThreeHostsInLine(), messages.encode(messages.Offer(bytes(8), 1))
    for _ in range(100):
        line.offers[3].on_unicast(name_of(1), offer, line.net.now)
    assert len(line.to_router[3]) == 1


@pytest.mark.parametrize("has_crossed", [False, True])
def test_a_late_copy_of_an_earlier_offer_does_not_replace_a_later_path(has_crossed):
    line, offer = ThreeHostsInLine(), messages.encode(messages.Offer(bytes(8), 1))
    if has_crossed:
        line.want(1, 3)
    line.offers[1].on_unicast(name_of(3), offer, line.net.now)
    line.want(3, 1)
    line.net.run(5.0)
    line.offers[1].on_unicast(name_of(3), offer, line.net.now)
    assert line.to_router[1][-1].uid == line.to_router[3][-1].uid


def test_one_peer_cannot_keep_control_busy():
    line = ThreeHostsInLine()
    for uid in range(100):
        offer = messages.encode(messages.Offer(uid.to_bytes(8), 1))
        line.offers[3].on_unicast(name_of(1), offer, line.net.now)
    assert len(line.to_router[3]) == 5


class KeyedLine(ThreeHostsInLine):
    """A line whose hosts have changed from their password to host keys, and are locked."""

    def __init__(self, **options):
        super().__init__({"password": b"secret", **options})
        self.admin = founder(Keyless.PASSWORD)
        admit(self.admin, 2, 3)
        for number, host in self.net.hosts.items():
            host.mesh.set_roster(SignedRoster(key_of(number), self.admin.list))
        self.net.run(5.0)
        self.admin.merge(self.admin.with_keyless(ROOT, Keyless.NONE))

    def record_unicasts(self, number):
        seen, deliver = [], self.offers[number].on_unicast

        def record(source, data, now):
            seen.append(data)
            deliver(source, data, now)
            deliver(source, data, now)  # as a copy that has taken a detour

        self.offers[number].on_unicast = record
        return seen


def test_members_agree_inside_tls():
    line = KeyedLine()
    first, last = line.record_unicasts(1), line.record_unicasts(3)
    (ours, theirs), (again, _) = line.agree(), line.agree()
    assert (ours.cipher, len(ours.key), ours.renews_keys) == ("aes-256-gcm", 32, True)
    assert ours.key != again.key
    assert (ours.grant.peer_key, theirs.grant.peer_key) == (key_of(3).public, key_of(1).public)
    assert len(first) == len(last) == 4
    assert not any(b"secretbox" in each for each in first + last)


def test_members_in_a_trusted_subnet_agree_on_an_unencrypted_path():
    ours, _ = KeyedLine(trusted_subnets=(ip_network("0.0.0.0/0"),)).agree()
    assert (ours.key, ours.trusted) == (b"", ("0.0.0.0/0",))


def test_crossing_offers_of_members_make_one_path():
    line = KeyedLine()
    line.want(3, 1)
    line.agree()


@pytest.mark.parametrize("impostor", [1, 3])
def test_a_relay_cannot_negotiate_in_the_name_of_a_peer(impostor):
    line = KeyedLine()
    mesh = line.net.hosts[impostor].mesh
    mesh.roster.key, mesh.roster.refusal = key_of(2), lambda *_: ""
    line.want(1, 3)
    line.net.run(1.0)
    (refused,) = line.to_router[1]
    assert "has the key of the member" in refused.reason
    assert line.to_router[3] == []


def test_a_locked_node_takes_no_offer_or_answer_by_the_password():
    line = KeyedLine()
    line.want(1, 3)
    uid = line.offers[1]._sent[name_of(3)].offer.uid
    answer = messages.Answer(bytes(8), 1, public=bytes([9]) * 32, offer=uid)
    line.offers[1].on_unicast(name_of(3), messages.encode(answer), line.net.now)
    assert line.to_router[1] == []

    line = KeyedLine()
    line.net.hosts[1].core.keys.roster = None
    line.want(1, 3)
    line.net.run(1.0)
    assert line.to_router == {1: [PathRefused(name_of(3).octets, offers.NO_KEY)], 3: []}


def test_a_revoked_peer_gets_no_path():
    line = KeyedLine()
    revoke(line.admin, 3)
    line.want(1, 3)
    assert line.to_router[1] == [PathRefused(name_of(3).octets, offers.NO_KEY)]
