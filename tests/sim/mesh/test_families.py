"""Tests of which IP family two hosts connect by, and which addresses legacy peers get to see."""

from __future__ import annotations

import math
from collections.abc import Iterable

import pytest

from tests.sim.mesh.net import SimulatedMesh, SimulatedMeshHost, ip_of
from weftnet.base.ip import Family
from weftnet.contract.warnings import WarningCode
from weftnet.control.membership.mesh_options import parse_subnets
from weftnet.control.membership.mesh_view import PeerViews
from weftnet.control.membership.mesh_warnings import no_relay
from weftnet.mesh import events
from weftnet.mesh.connection import factory
from weftnet.mesh.connection.close_reason import CloseReason
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.endpoints import family_of
from weftnet.mesh.options import HANDSHAKES_MAX
from weftnet.mesh.targets import HEAD_START_S, SILENT_S

V4, V6 = Family
BOTH = (V4, V6)


def _connect(host: SimulatedMeshHost, number: int, family: Family) -> None:
    host.mesh.add([ConfiguredPeer(ip_of(number, family), ip_of(number, family))])


def _established(host: SimulatedMeshHost) -> dict[str, Family]:
    found = host.mesh.connections()
    return {each.nick: family_of(each.addr) for each in found if each.state == "established"}


def _dialled(host: SimulatedMeshHost) -> list[Family]:
    return [family_of(each.addr) for each in host.seen(events.Dial)]


def _pair(
    seed: int = 1, **options: object
) -> tuple[SimulatedMesh, SimulatedMeshHost, SimulatedMeshHost]:
    """Return two hosts with both families; the name "one" has both addresses of the first."""
    net = SimulatedMesh(seed)
    net.names["one"] = (1,)
    return net, net.add(1, families=BOTH), net.add(2, families=BOTH, **options)


def test_ipv6_is_not_dialled_while_ipv4_answers() -> None:
    net, one, two = _pair()
    two.connect_to("one")
    three = net.add(3, families=BOTH)
    three.connect_to("one")
    net.run(120)
    assert _established(three) == {"host1": V4, "host2": V4}
    assert {*_dialled(one), *_dialled(two), *_dialled(three)} == {V4}
    assert not two.mesh.targets()


def test_ipv6_follows_after_a_head_start() -> None:
    net, _, two = _pair()
    net.syn_s[V4] = math.inf
    two.connect_to("one")
    assert net.run_until(lambda: V6 in _dialled(two), 5) == pytest.approx(HEAD_START_S)
    net.run(60)
    assert _established(two) == {"host1": V6}
    assert _dialled(two) == [V4, V6]
    assert not two.mesh.targets()


@pytest.mark.parametrize(("ipv4_s", "ipv6_s", "kept"), [(1.0, 0.001, V6), (0.5, 0.5, V4)])
def test_the_slower_family_never_becomes_a_connection(
    ipv4_s: float, ipv6_s: float, kept: Family
) -> None:
    net, one, two = _pair()
    net.syn_s = {V4: ipv4_s, V6: ipv6_s}
    two.connect_to("one")
    net.run(60)
    assert _dialled(two) == [V4, V6]
    assert _established(two) == {"host1": kept}
    assert len(one.seen(events.ConnectionAdded)) == 1


@pytest.mark.parametrize("seed", range(10))
def test_a_peer_that_comes_back_is_reached_by_ipv4(seed: int) -> None:
    net, one, two = _pair(seed)
    two.connect_to("one")
    net.run(5)
    net.stop(one)
    net.run(net.rng.uniform(4, 40))
    assert V6 in _dialled(two)
    assert len(_dialled(two)) < 40
    net.add(1, families=BOTH)
    net.run(10)
    assert _established(two) == {"host1": V4}


@pytest.mark.parametrize("seed", range(6))
def test_of_two_connections_at_once_that_of_ipv4_stays(seed: int) -> None:
    net, one, two = _pair(seed)
    _connect(one, 2, V6)
    _connect(two, 1, V4)
    net.run(600)
    assert _established(one) == {"host2": V4}
    assert _dialled(one) == [V6]
    assert not one.mesh.targets()
    assert not one.mesh.unreachable_peers()


@pytest.mark.parametrize("discovery", [True, False])
@pytest.mark.parametrize(("broken", "working"), [(V4, V6), (V6, V4)])
def test_the_other_family_is_taken_if_datagrams_do_not_pass(
    broken: Family, working: Family, discovery: bool
) -> None:
    net, one, two = _pair(discovery=discovery)
    net.without_datagrams = {broken}
    _connect(two, 1, broken)
    assert net.run_until(lambda: bool(_established(two)), 60) < SILENT_S + 1
    net.run(600)
    assert _established(one) == {"host2": working}
    assert len(one.seen(events.ConnectionAdded)) == 2
    assert not two.mesh.targets()


@pytest.mark.parametrize("seed", range(3))
def test_discovered_peers_take_the_other_family_too(seed: int) -> None:
    net = SimulatedMesh(seed)
    net.without_datagrams = {V4}
    hosts = [net.add(number, families=BOTH) for number in range(1, 6)]
    for host in hosts[1:]:
        host.connect(1)
    net.run(4 * SILENT_S)
    assert [list(_established(host).values()) for host in hosts] == [[V6] * 4] * 5


@pytest.mark.parametrize("ipv6_syn_s", [0.001, math.inf])
def test_a_connection_stays_if_neither_family_passes_datagrams(ipv6_syn_s: float) -> None:
    net, one, two = _pair()
    net.without_datagrams, net.syn_s[V6] = {V4, V6}, ipv6_syn_s
    two.connect(1)
    net.run(300)
    assert [each.state for each in one.mesh.connections()] == ["pending"]
    # the random UIDs decide whether a duplicate is added before it is closed
    assert sum(not each.closure.is_redundant for each in one.seen(events.ConnectionGone)) <= 2


def test_a_peer_that_refuses_is_not_dialled_in_a_tight_loop() -> None:
    net, _, two = _pair(password=b"another")
    two.connect_to("one")
    net.run(120)
    assert len(_dialled(two)) < 2 * 120 / 3


def _mixed(families: Iterable[tuple[Family, ...]]) -> tuple[SimulatedMesh, list[SimulatedMeshHost]]:
    """Connect hosts to the first one, which has both families; () stands for a legacy peer."""
    net = SimulatedMesh()
    hosts = [net.add(n, families=each) for n, each in enumerate((BOTH, *families), 1)]
    for host in hosts[1:]:
        _connect(host, 1, next(iter(host.ips)))
    net.run(30)
    return net, hosts


def test_each_pair_with_a_common_family_connects() -> None:
    net, (_, old, four, six, other_six, both) = _mixed([(), (V4,), (V6,), (V6,), (V6, V4)])
    assert _established(six) == {"host1": V6, "host5": V6, "host6": V6}
    assert _established(four) == {"host1": V4, "host2": V4, "host6": V4}
    assert set(_dialled(six)) | set(_dialled(other_six)) == {V6}
    assert set(_dialled(old)) | set(_dialled(four)) == {V4}
    assert not any(host.mesh.targets() for host in net.alive())
    assert old.mesh.routes.frame_hop(six.name) in (net.hosts[1].name, both.name)
    assert net.agree()


def test_the_topology_hides_ipv6_connections_and_status_shows_them() -> None:
    _, (one, old, six) = _mixed([(), (V6,)])
    seen = old.mesh.peers.get(six.name)
    assert seen is not None
    record = seen.connections[one.name]
    assert (record.addr, record.outbound, record.established) == ("2001:db8::1/6783", False, True)
    links = {
        (peer.nick, link.nick): (link.address, link.outbound)
        for peer in PeerViews().of(one.mesh)
        for link in peer.connections
    }
    assert links["host3", "host1"] == ("[2001:db8::1]:6783", True)
    assert links["host1", "host3"] == ("[2001:db8::3]:40001", False)


def test_remembered_ipv6_peers_are_dialled_after_a_restart() -> None:
    net, (one, six, _) = _mixed([(V6,), (V6,)])
    remembered = six.mesh.cached_addresses()
    assert set(remembered.values()) == {"[2001:db8::1]:6783", "[2001:db8::3]:6783"}
    net.stop(one)
    net.syn_s = {V6: math.inf}
    again = net.add(2, families=(V6,))
    net.run(1)
    net.syn_s = {}
    again.mesh.restore_addresses(remembered)
    again.mesh.add([])
    net.run(1)
    assert _established(again) == {"host3": V6}


@pytest.mark.parametrize("password", [None, b"secret"])
@pytest.mark.parametrize("we_dial", [True, False])
def test_a_router_without_the_feature_does_not_displace_its_ipv4_connection(
    monkeypatch: pytest.MonkeyPatch, we_dial: bool, password: bytes | None
) -> None:
    net = SimulatedMesh()
    ours, weave = (net.add(number, families=BOTH, password=password) for number in (1, 2))
    make = weave.core.factory.make

    def make_as_weave_net(*arguments: object) -> object:
        with monkeypatch.context() as patched:
            patched.setattr(factory, "family_of", lambda _: V4)
            return make(*arguments)

    monkeypatch.setattr(weave.core.factory, "make", make_as_weave_net)
    ours.connect(2)
    net.run(2)
    _connect(*((ours, 2) if we_dial else (weave, 1)), V6)
    net.run(30)
    assert CloseReason.NO_IPV6 in {each.reason for each in ours.seen(events.Close)}
    assert len(ours.seen(events.ConnectionAdded)) == 1
    if we_dial:  # it never learns who we are, so it cannot gossip our address either
        assert {each.reason[:3] for each in weave.seen(events.Close)} == {"EOF"}


@pytest.mark.parametrize("olds", [(None, None), (b"old", None), (None, b"old"), (b"old", b"old")])
def test_ipv6_connects_during_a_change_of_password(olds: tuple[bytes | None, ...]) -> None:
    net = SimulatedMesh()
    one, two = (
        net.add(number, families=(V6,), password=b"new" if old else b"old", old_password=old)
        for number, old in enumerate(olds, 1)
    )
    _connect(two, 1, V6)
    net.run(1)
    assert _established(one) == {"host2": V6}


@pytest.mark.parametrize(("subnet", "unencrypted"), [("2001:db8::/64", True), ("0.0.0.0/0", False)])
def test_a_subnet_is_trusted_by_its_own_family(subnet: str, unencrypted: bool) -> None:
    net = SimulatedMesh()
    options = {"password": b"secret", "trusted_subnets": parse_subnets(subnet)}
    one, two = (net.add(number, families=BOTH, **options) for number in (1, 2))
    _connect(two, 1, V6)
    net.run(1)
    assert [each.sealed for each in one.mesh.connections()] == [not unencrypted]


def test_a_host_with_only_ipv6_says_when_nothing_relays_to_ipv4() -> None:
    net, (one, old, six, _) = _mixed([(), (V6,), (V6,)])
    assert not list(no_relay(six.mesh))
    net.stop(one)
    net.run(10)
    (warning,) = no_relay(six.mesh)
    assert warning.code is WarningCode.NO_IPV4_RELAY
    assert warning.text.endswith(f"no host with both families relays to {old.ip}")
    net.add(1, families=BOTH)
    net.run(10)
    assert not list(no_relay(six.mesh))


def test_an_ipv6_network_needs_no_relay_until_an_ipv4_peer_is_given() -> None:
    net = SimulatedMesh()
    _, two = (net.add(number, families=(V6,)) for number in (1, 2))
    _connect(two, 1, V6)
    net.run(30)
    assert not list(no_relay(two.mesh))
    two.connect(9)
    net.run(1)
    assert [each.code for each in no_relay(two.mesh)] == [WarningCode.NO_IPV4_RELAY]


def test_strangers_count_by_their_subnet_and_peers_alone() -> None:
    net, (one, _) = _mixed([(V6,)])
    core = one.core
    kept = [core.accepted(f"[{ip}]:5", net.now) for ip in ("2001:db8::2", "2001:db8:0:1::1")]
    for number in range(3 * HANDSHAKES_MAX):
        core.accepted(f"[2001:db8::bad:{number:x}]:5", net.now)
    assert set(kept) <= {each.ident for each in core.connections()}
    assert any(isinstance(each, events.SourceLimited) for each in core.take_events())
