"""Tests of when control keeps or ends a direct path.

The path leads from host 1 to host 3, and host 2 has introduced the two hosts.
"""

from __future__ import annotations

import msgspec
import pytest

from tests.sim.mesh.net import PORT, SimulatedMesh, ip_of, name_of
from weftnet.contract.features import Feature
from weftnet.contract.ipc import PathAddress, PathGrant, PathVerdicts
from weftnet.control.membership.mesh_links import MeshLinks
from weftnet.control.paths import keeper as path_keeper
from weftnet.control.paths.keeper import PathKeeper, make_grant
from weftnet.mesh import events

PEER = name_of(3)
GRANT = make_grant(name_of(1), b"old")
NOTHING, KEPT = PathVerdicts(), PathVerdicts(frozenset({PEER.octets}))


class KeeperOnSimulatedMesh:
    def __init__(self, grant: PathGrant | None = GRANT, **options) -> None:
        self.net, self.admitted, self.owners, self.sent = (
            SimulatedMesh(),
            {ip_of(3)},
            set(),
            [NOTHING],
        )
        options.setdefault("password", b"old")
        self.hub = self.net.add(2, discovery=False, **options)
        for number in (1, 3):
            self.net.add(number, discovery=False, **options).connect(2)
        self.net.run(5)
        mesh = self.net.hosts[1].mesh
        self.keeper = PathKeeper(
            mesh, self.admitted.__contains__, lambda: self.owners, self.sent.append
        )
        self.keeper.note(PathAddress(PEER.octets, ip_of(3), PORT, grant, usable=True))

    def verdicts(self, after_s: float = 3.0) -> PathVerdicts:
        self.net.run(after_s)
        self.keeper.check()
        return self.sent[-1]

    def without_hub(self) -> PathVerdicts:
        self.net.stop(self.hub)
        return self.verdicts()


def ended(reason: str) -> PathVerdicts:
    return PathVerdicts(ended={PEER.octets: reason})


def test_a_path_is_kept_only_while_its_peer_is_missing():
    site = KeeperOnSimulatedMesh(password=b"new", old_password=b"old")
    assert site.verdicts() == NOTHING
    assert site.without_hub() == site.verdicts(100) == KEPT
    site.net.add(2, discovery=False, password=b"new").connect(1, 3)
    assert site.verdicts(10) == NOTHING


@pytest.mark.parametrize(
    ("grant", "password"),
    [
        (GRANT, b"new"),
        (GRANT, None),
        (make_grant(name_of(1), b""), b"new"),
        (make_grant(name_of(9), b"old"), b"old"),
    ],
    ids=["changed", "removed", "added", "renamed node"],
)
def test_another_password_ends_a_path_even_to_a_member(grant, password):
    assert KeeperOnSimulatedMesh(grant, password=password).verdicts() == ended(
        path_keeper.PASSWORD_CHANGED
    )


@pytest.mark.parametrize("password", [b"old", None])
def test_a_path_without_a_grant_ends(password):
    site = KeeperOnSimulatedMesh(None, password=password)
    assert site.without_hub() == ended(path_keeper.PASSWORD_CHANGED)


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_take_over_ends_a_path_and_a_drain_does_not(is_drained):
    site = KeeperOnSimulatedMesh()
    site.owners.add(int(PEER))
    assert site.verdicts() == NOTHING
    if is_drained:
        site.owners.clear()
        assert site.verdicts() == NOTHING
    assert site.without_hub() == KEPT
    site.owners.clear()
    assert site.verdicts() == (KEPT if is_drained else ended(path_keeper.REMOVED))


def test_a_new_control_sees_an_earlier_take_over():
    site = KeeperOnSimulatedMesh(msgspec.structs.replace(GRANT, to_owner=True))
    assert site.without_hub() == ended(path_keeper.REMOVED)


def test_an_address_that_may_not_connect_keeps_no_path_of_its_own():
    site = KeeperOnSimulatedMesh()
    site.admitted.clear()
    assert site.verdicts(100) == site.without_hub() == NOTHING
    assert site.verdicts(path_keeper.GRACE_S) == ended(path_keeper.NOT_ADMITTED)


def test_a_path_ends_when_a_running_node_drops_its_password():
    site = KeeperOnSimulatedMesh()
    site.net.hosts[1].mesh.change_passwords(b"new", b"old")
    assert site.verdicts() == NOTHING
    site.net.hosts[1].mesh.change_passwords(b"new", None)
    assert site.verdicts() == ended(path_keeper.PASSWORD_CHANGED)


def retain(site: KeeperOnSimulatedMesh, of: int, *behind: int) -> None:
    names = tuple(name_of(each).octets for each in (of, *behind))
    site.keeper.note(PathAddress(names[0], ip_of(3), PORT, GRANT, True, True, names))


def test_a_retained_connection_ends_once_both_controls_have_a_detour():
    site = KeeperOnSimulatedMesh()
    retain(site, 3)
    assert site.verdicts() == NOTHING
    assert site.verdicts(path_keeper.REROUTED_S) == ended(path_keeper.REROUTED)


def test_a_retained_connection_stays_while_a_hung_control_is_in_the_topology():
    site = KeeperOnSimulatedMesh()
    site.keeper.note(PathAddress(PEER.octets))
    retain(site, 2)  # its record lists host 1
    assert site.verdicts() == site.verdicts(100) == NOTHING


def test_a_retained_connection_ends_with_its_password():
    site = KeeperOnSimulatedMesh(password=b"new")
    retain(site, 3)
    assert site.without_hub() == ended(path_keeper.PASSWORD_CHANGED)


@pytest.mark.parametrize(
    ("is_retained", "password", "stays"),
    [(True, None, True), (False, None, False), (True, b"new", False)],
)
def test_a_retained_connection_outlives_its_key_in_an_open_network(is_retained, password, stays):
    site = KeeperOnSimulatedMesh(password=password)
    grant = msgspec.structs.replace(GRANT, peer_key=bytes(32))
    site.keeper.note(PathAddress(PEER.octets, ip_of(3), PORT, grant, True, is_retained))
    assert site.without_hub() == (NOTHING if stays else ended(path_keeper.KEY_CHANGED))


def test_as_many_retained_peers_are_announced_as_fit_the_record():
    site = KeeperOnSimulatedMesh()
    mesh = site.net.hosts[1].mesh
    mesh.describe(node="n" * 1024)
    retain(site, 3, *range(4, 250))
    assert site.without_hub() == NOTHING
    assert site.keeper.reaches(name_of(249))
    assert not mesh.own_info().retained
    site.verdicts(path_keeper.ANNOUNCE_AFTER_S)
    assert mesh.own_info().retained.startswith(PEER.octets + name_of(4).octets)
    site.keeper.note(PathAddress(PEER.octets))
    site.verdicts()
    assert not mesh.own_info().retained
    assert not site.keeper.reaches(name_of(249))


def test_the_grant_of_a_connection_follows_a_rotation_of_the_password():
    site = KeeperOnSimulatedMesh(features=((Feature.KEY_RENEWAL, "true"),))
    host = site.net.hosts[1]
    links = MeshLinks(host.mesh, "")
    links.added(host.seen(events.ConnectionAdded)[-1])
    before = links.snapshot().connections[0].grant
    assert before == make_grant(name_of(1), b"old", before.salt)
    for old in (b"old", None):
        for each in site.net.hosts.values():
            each.mesh.change_passwords(b"new", old)
        site.net.run(1)
    links.passwords_changed()
    (grant,) = (each.grant for each in links.snapshot().connections)
    assert grant == make_grant(name_of(1), b"new", grant.salt)
