"""Tests of the warnings about peers and about recent events in the mesh."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import SimulatedMesh, name_of
from tests.sim.mesh.thin import start
from weftnet.base.names import PeerName
from weftnet.cli.commands.ipam import silent_targets
from weftnet.contract.features import Feature
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.membership import mesh_warnings
from weftnet.control.membership.mesh_warnings import (
    REFUSED_MAX,
    SAME_PASSWORD,
    WARNING_S,
    WARNINGS_MAX,
    RecentWarnings,
    SilentNeighbours,
    legacy_peers,
    too_old,
)
from weftnet.mesh import events
from weftnet.mesh.connection.close_reason import CloseReason, Closure

TWO = PeerName.from_int(2)


def test_a_blocked_port_is_named_as_long_as_it_is_blocked() -> None:
    silent = SilentNeighbours(7000)
    for conn in range(3):  # each is given up after a minute and made again
        at = 70.0 * conn
        silent.handle(events.ConnectionAdded(conn, TWO, "two", "192.0.2.2:6783", True, 1, None), at)
        assert len(list(silent.warnings(at + 1))) == (conn > 0)
        (text,) = silent.warnings(at + 30)
        assert "(two) at 192.0.2.2; open UDP port 6783 " in str(text)
        silent.handle(
            events.ConnectionGone(conn, TWO, Closure(CloseReason.OVERLAY_FAILED)), at + 60
        )
        assert len(list(silent.warnings(at + 65))) == 1
    silent.handle(events.ConnectionAdded(9, TWO, "two", "192.0.2.2:4444", False, 1, None), 220.0)
    (text,) = silent.warnings(221.0)
    assert "UDP port 7000 " in str(text)  # it dialled us, so it is our port
    silent.handle(events.ConnectionEstablished(9, TWO), 222.0)
    assert list(silent.warnings(250.0)) == []


def test_the_warning_expires_after_the_peer_disconnects() -> None:
    silent = SilentNeighbours(6783)
    silent.handle(events.ConnectionAdded(1, TWO, "two", "192.0.2.2:6783", True, 1, None), 0.0)
    silent.handle(events.ConnectionGone(1, TWO, Closure(CloseReason.END_OF_STREAM)), 1.0)
    assert len(list(silent.warnings(20.0))) == 1
    assert list(silent.warnings(40.0)) == []


def test_a_peer_that_is_refused_at_once_is_not_taken_for_blocked_udp() -> None:
    silent = SilentNeighbours(6783)
    for conn, reason in enumerate((CloseReason.PROTOCOL_ERROR, CloseReason.CLOSED_BY_PEER)):
        added = events.ConnectionAdded(conn, TWO, "two", "192.0.2.2:6783", True, 1, None)
        silent.handle(added, 6.0 * conn)
        silent.handle(events.ConnectionGone(conn, TWO, Closure(reason)), 6.0 * conn + 0.1)
    assert list(silent.warnings(8.0)) == []


def test_legacy_peers_are_named_only_in_a_large_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mesh_warnings, "LEGACY_PEERS_MAX", 2)
    net = SimulatedMesh()
    mesh = start(net, 1).mesh
    net.add(2).connect(1)
    net.run(30)
    assert list(legacy_peers(mesh)) == []
    start(net, 3, 1)
    net.run(30)
    (warning,) = legacy_peers(mesh)
    assert warning.code is WarningCode.OLD_ROUTERS
    assert warning.text.endswith(f": {name_of(2)}(host2)")
    start(net, 2, 1)
    net.run(30)
    assert list(legacy_peers(mesh)) == []


def test_a_peer_whose_record_names_no_release_is_an_error_until_it_is_upgraded() -> None:
    net = SimulatedMesh()
    mesh = start(net, 1).mesh
    net.add(2).connect(1)  # Weave Net has no record at all
    start(net, 3, 1).mesh.describe(release="0.6.0")
    start(net, 4, 1)
    net.run(30)
    (warning,) = too_old(mesh)
    assert warning.code is WarningCode.RELEASE_TOO_OLD
    assert warning.about == (str(name_of(4)),)
    assert warning.text.endswith(f": {name_of(4)}(host4)")
    assert mesh.connection_count == 3
    start(net, 4, 1).mesh.describe(release="0.6.0")
    net.run(30)
    assert list(too_old(mesh)) == []


@pytest.mark.parametrize("we_dial", [True, False])
def test_a_weftnet_node_without_echoes_is_refused(we_dial: bool) -> None:
    net = SimulatedMesh()
    ours, old = net.add(1), net.add(2, features=((Feature.CIPHERS, "secretbox"),))
    ours.connect(2) if we_dial else old.connect(1)
    net.run(5)
    assert not ours.seen(events.ConnectionAdded)
    assert {each.reason for each in ours.seen(events.Close)} == {CloseReason.TOO_OLD}
    errors = [each.last_error for each in ours.mesh.targets()]
    assert errors == [CloseReason.TOO_OLD] * we_dial


def test_rmpeer_names_the_unreachable_targets() -> None:
    states = {
        "192.0.2.1:6783": ("failed", "cannot connect to ourself"),
        "192.0.2.2:6783": ("established", None),
        "192.0.2.3:6783": ("retrying", "no route to host"),
    }
    router = {
        "Targets": ["192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4"],
        "Connections": [
            {"Address": addr, "State": state, "Error": error}
            for addr, (state, error) in states.items()
        ],
    }
    assert silent_targets(router) == ["192.0.2.3"]


def test_a_node_without_connections_has_no_silent_targets() -> None:
    assert silent_targets({"Connections": None, "Targets": None}) == []


def add(recent, text, now):
    recent.add(NodeWarning(WarningCode.NAME_COLLISION, text), now)


def texts(recent, now):
    return [str(each) for each in recent.current(now)]


def test_a_warning_expires_after_its_last_event():
    recent = RecentWarnings()
    add(recent, "once", 0.0)
    add(recent, "again", 0.0)
    add(recent, "again", 100.0)
    assert texts(recent, WARNING_S - 1) == ["once", "again"]
    assert texts(recent, WARNING_S) == ["again"]
    assert texts(recent, WARNING_S + 100) == []


def test_the_number_of_warnings_is_limited():
    recent = RecentWarnings()
    for number in range(100):
        add(recent, f"text {number}", 0.0)
    assert len(texts(recent, 1.0)) == WARNINGS_MAX
    add(recent, "later", WARNING_S)
    assert texts(recent, WARNING_S) == ["later"]


def test_peers_with_another_password_share_one_warning():
    recent = RecentWarnings()
    assert recent.refused("192.0.2.7", 0.0)
    assert not recent.refused("192.0.2.7", 1.0)
    assert recent.refused("192.0.2.10", 2.0)
    assert texts(recent, 3.0) == [
        f"refused for another password, or for none: 192.0.2.10, 192.0.2.7; {SAME_PASSWORD}"
    ]
    assert texts(recent, WARNING_S + 2) == []


def test_many_rejected_peers_do_not_hide_other_warnings():
    recent = RecentWarnings()
    add(recent, "something else", 0.0)
    new = [recent.refused(f"192.0.2.{number}", 0.0) for number in range(100)]
    assert sum(new) == REFUSED_MAX
    other, refused = texts(recent, 1.0)
    assert other == "something else"
    assert refused.endswith(f" and others; {SAME_PASSWORD}")
    assert refused.count("192.0.2.") == REFUSED_MAX


def test_a_collision_ends_when_the_refused_router_is_admitted() -> None:
    recent, peer = RecentWarnings(), PeerName.from_int(2)
    warning = NodeWarning(WarningCode.NAME_COLLISION, "routers share a name")
    recent.add_refusal(warning, peer, "192.0.2.2", 0.0)
    recent.admitted(peer, "192.0.2.9")
    recent.admitted(PeerName.from_int(3), "192.0.2.2")
    assert recent.current(1.0) == [warning]
    recent.admitted(peer, "192.0.2.2")
    assert recent.current(1.0) == []


@pytest.mark.parametrize(("by_peer", "command"), [(False, "weft status"), (True, "weft members")])
def test_a_refused_key_has_a_remedy_and_says_when_it_ends(by_peer: bool, command: str) -> None:
    recent = RecentWarnings()
    recent.key_refused(events.KeyRefused("192.0.2.2:6783", "the key is revoked", by_peer), 0.0)
    (warning,) = recent.current(599.0)
    assert f"'{command}'" in warning.remedy
    assert "ends 10 minutes after" in warning.remedy
    assert recent.current(600.0) == []
