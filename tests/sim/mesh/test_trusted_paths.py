"""Tests of whether two hosts connect by their public addresses or by those on a private LAN."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from tests.sim.mesh.net import PORT, Lan, SimulatedMesh, SimulatedMeshHost, ip_of, name_of
from weftnet.base.ip import Family, pack
from weftnet.contract.features import Feature
from weftnet.control.membership.mesh_options import parse_subnets
from weftnet.mesh import events
from weftnet.mesh.dialer import UNREACHABLE_AFTER_S, ConfiguredPeer
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.targets import SILENT_S
from weftnet.mesh.trusted_paths import HOLD_DOWN_S

SUBNET = "192.168.0.0/24"
HOUR_S = 3600.0
seeds = pytest.mark.parametrize("seed", range(8))


def private(number: int) -> str:
    return f"192.168.0.{number}"


def _net(seed: int, *sites: tuple[int, ...]) -> SimulatedMesh:
    """Return a network with a LAN for each site; the addresses of each LAN count from 1."""
    net = SimulatedMesh(seed)
    net.lans = [Lan({private(n): host for n, host in enumerate(site, 1)}) for site in sites]
    return net


def _start(
    net: SimulatedMesh,
    number: int,
    subnets: str = SUBNET,
    *,
    lacks_feature: bool = False,
    **options: Any,
) -> SimulatedMeshHost:
    """Start a node as control does; ``lacks_feature``: one of a release without the feature."""
    features = (Feature.TRUSTED,) if subnets and not lacks_feature else ()
    options.setdefault("password", b"secret")
    host = net.add(
        number,
        families=[Family.IPV4],
        trusted_subnets=parse_subnets(subnets),
        features=tuple((each, "true") for each in features),
        **options,
    )
    if features:
        ips = (host.ip, *filter(None, (lan.ip_of(number) for lan in net.lans)))
        host.mesh.describe(addresses=tuple(map(pack, ips)))
        host.mesh.offer(Feature.TRUSTED)
    return host


def _pair(seed: int = 1) -> tuple[SimulatedMesh, SimulatedMeshHost, SimulatedMeshHost]:
    """Return two hosts that have met by their public addresses, and moved to their LAN."""
    net = _net(seed, (1, 2))
    one, two = _start(net, 1), _start(net, 2)
    two.connect(1)
    net.run(3)
    assert _paths(one, two) == {"trusted"}
    assert two.mesh.met_at_configured() == {f"{one.ip}:{PORT}": one.name}
    return net, one, two


def _give(host: SimulatedMeshHost, *ips: str) -> None:
    host.mesh.add([ConfiguredPeer(ip, ip) for ip in ips])


def _paths(one: SimulatedMeshHost, two: SimulatedMeshHost) -> set[str]:
    """Return what the two ends say of their connection."""

    def path(host: SimulatedMeshHost, other: SimulatedMeshHost) -> str:
        for each in host.mesh.connections():
            if each.peer == other.name and each.state == "established":
                is_public = host_of(each.addr) == other.ip
                return "trusted" if not each.sealed else "public" if is_public else "private"
        return "none"

    return {path(one, two), path(two, one)}


def _reasons(host: SimulatedMeshHost) -> list[str]:
    return [each.not_trusted for each in host.mesh.connections()]


def _added(net: SimulatedMesh) -> int:
    return sum(len(host.seen(events.ConnectionAdded)) for host in net.alive())


def _assert_calm(net: SimulatedMesh, dials_max: int = 0) -> None:
    """Check that for an hour no connection changes, few addresses are dialled, and none warns."""
    added, dials = _added(net), sum(host.dials for host in net.alive())
    net.run(HOUR_S)
    assert _added(net) == added
    assert sum(host.dials for host in net.alive()) - dials <= dials_max
    for host in net.alive():
        assert not host.mesh.unreachable_peers()
        assert not host.mesh.targets()


def _fall_silent(*hosts: SimulatedMeshHost) -> None:
    """Report what the routers find once their echoes get no response."""
    for host in hosts:
        for each in host.mesh.connections():
            host.mesh.overlay_silent(each.conn, silent=True)


@seeds
@pytest.mark.parametrize("dialer", [1, 2])
@pytest.mark.parametrize("given", ["public", "both", "mutual"])
def test_a_pair_ends_up_on_its_lan(seed: int, dialer: int, given: str) -> None:
    net = _net(seed, (1, 2))
    hosts = {number: _start(net, number) for number in (1, 2)}
    for number in (1, 2) if given == "mutual" else (dialer,):
        other = 3 - number
        _give(hosts[number], ip_of(other), *([] if given == "public" else [private(other)]))
    net.run(2)
    assert _paths(*hosts.values()) == {"trusted"}
    assert [_reasons(host) for host in hosts.values()] == [[""], [""]]
    assert given != "public" or _added(net) == 4, "one replacement is enough"
    _assert_calm(net)


@seeds
def test_hosts_move_to_the_lan_as_they_get_the_option(seed: int) -> None:
    net = _net(seed, (1, 2, 3, 4))
    for subnets, number in itertools.product(("", SUBNET), range(1, 5)):
        _start(net, number, subnets).connect(1 if number > 1 else 2)
        net.run(30)
        for one, two in itertools.combinations(net.alive(), 2):
            both = one.core.options.trusted_subnets and two.core.options.trusted_subnets
            assert _paths(one, two) <= ({"trusted"} if both else {"public", "private"})
    _assert_calm(net)


def test_a_configured_address_is_taken_that_the_peer_does_not_offer() -> None:
    net = _net(1, (1, 2))
    one, two = _start(net, 1, f"{private(2)}/32"), _start(net, 2, f"{private(1)}/32")
    _give(two, one.ip, private(1))
    net.run(5)
    net.lans[0].is_up = False
    _fall_silent(two)
    net.run(5)
    assert _paths(one, two) == {"public"}
    net.lans[0].is_up = True
    net.run(HOLD_DOWN_S)
    assert _paths(one, two) == {"trusted"}


@seeds
@pytest.mark.parametrize("given", [(), (private(1),)])
def test_a_peer_without_the_feature_keeps_its_rule_for_duplicates(
    seed: int, given: tuple[str]
) -> None:
    net = _net(seed, (1, 2))
    one, two = _start(net, 1, lacks_feature=True), _start(net, 2)
    _give(two, one.ip, *given)
    one.connect(2)
    net.run(1)
    uids = [each.uid for each in one.seen(events.ConnectionAdded)]
    for host in (one, two):
        assert [each.uid for each in host.added.values()] == [min(uids)]
    _assert_calm(net)


def test_a_peer_without_the_option_is_not_dialled_again() -> None:
    net = _net(1, (1, 2))
    one, two = _start(net, 1, ""), _start(net, 2)
    two.connect(1)
    net.run(5)
    assert _reasons(one) == [""]
    assert _reasons(two) == [f"not in --trusted-subnets: connected by {one.ip}"]
    _assert_calm(net)


@seeds
def test_a_peer_that_trusts_another_subnet_stays_encrypted(seed: int) -> None:
    net = _net(seed, (1, 2))
    one, two = _start(net, 1, "172.16.0.0/12"), _start(net, 2)
    two.connect(1)
    net.run(5)
    assert _paths(one, two) in ({"public"}, {"private"})
    assert "the peer does not trust this node" in _reasons(two)[0]
    assert _reasons(one)[0].startswith("not in --trusted-subnets")
    _assert_calm(net)


@seeds
def test_two_sites_with_the_same_subnet(seed: int) -> None:
    net = _net(seed, (1, 2), (3, 4, 5))
    for number in net.rng.sample(range(1, 6), 5):
        _start(net, number).connect(1 if number > 1 else 4)
        net.run(net.rng.choice((0, 2)))
    net.run(60)
    for one, two in itertools.combinations(net.alive(), 2):
        is_one_site = (one.number < 3) == (two.number < 3)
        assert _paths(one, two) == {"trusted" if is_one_site else "public"}
    # only host 5 has an address that is vacant at the other site
    _assert_calm(net, dials_max=2 * 61)


@pytest.mark.parametrize("password", [b"secret", b"another"])
def test_a_node_of_another_network_at_the_private_address(password: bytes) -> None:
    net = _net(1, (1, 9), (8, 2))
    one, two = _start(net, 1), _start(net, 2)
    _start(net, 9, password=password)
    two.connect(1)
    net.run(HOUR_S)
    assert (_paths(one, two), one.neighbours()) == ({"public"}, [2])
    assert one.dials <= 5
    assert not one.mesh.hosts_with_other_password(HOUR_S)
    assert f"; at {private(2)}: " in _reasons(one)[0]


def test_a_lan_that_comes_up_later_is_taken() -> None:
    net = _net(1, (1, 2))
    net.lans[0].is_up = False
    one, two = _start(net, 1), _start(net, 2)
    _give(two, one.ip, private(1))
    net.run(120)
    assert _reasons(two)[0].endswith(f"by {one.ip}; at {private(1)}: connection refused")
    _assert_calm(net, dials_max=3 * 61)
    net.lans[0].is_up = True
    net.run(61)
    assert _paths(one, two) == {"trusted"}


@seeds
@pytest.mark.parametrize("noticing", [(1,), (2,), (1, 2)])
def test_the_public_path_replaces_a_failed_lan_until_that_returns(
    seed: int, noticing: tuple[int, ...]
) -> None:
    net, one, two = _pair(seed)
    net.lans[0].is_up = False
    _fall_silent(*(net.hosts[each] for each in noticing))
    net.run(0.1)
    assert _paths(one, two) == {"public"}
    _assert_calm(net, dials_max=2 * 66)
    net.lans[0].is_up = True
    net.run(61)
    assert _paths(one, two) == {"trusted"}


def test_a_silent_connection_stays_if_the_public_path_is_closed() -> None:
    net, one, two = _pair()
    net.undialable = {1, 2}
    _fall_silent(one, two)
    net.run(30)
    assert [each.sealed for host in (one, two) for each in host.mesh.connections()] == [False] * 2


@seeds
def test_a_lan_that_passes_only_tcp_is_tried_ever_more_rarely(seed: int) -> None:
    net = _net(seed, (1, 2))
    net.lans[0].passes_datagrams = False
    one, two = _start(net, 1), _start(net, 2)
    _give(two, one.ip, private(1))
    net.run(SILENT_S + 2)
    assert _paths(one, two) == {"public"}
    assert _reasons(one)[0].endswith("datagrams did not get through")
    net.run(HOUR_S)
    trials = [each for each in one.seen(events.ConnectionAdded) if each.key is None]
    assert 4 <= len(trials) <= 10
    assert _paths(one, two) == {"public"}


def test_hosts_that_restart_without_their_lan_find_each_other() -> None:
    net, *before = _pair()
    net.lans[0].is_up = False
    after = [_start(net, host.number) for host in before]
    for old, new in zip(before, after, strict=True):
        assert list(old.mesh.cached_addresses().values()) == [f"{private(3 - old.number)}:{PORT}"]
        new.mesh.restore_addresses(old.mesh.cached_addresses(), old.mesh.cached_fallbacks())
    net.run(1)
    assert _paths(*after) == {"public"}


def test_a_host_behind_nat_finds_the_public_address_that_the_topology_lacks() -> None:
    net, _, two = _pair()
    net.undialable = {3}
    three = _start(net, 3, "")
    three.connect(1)
    net.run(30)
    assert _paths(two, three) == {"public"}


# --- several addresses of one peer, whether or not any is trusted --------------------------------


@seeds
def test_all_targets_of_a_neighbour_are_reached_until_it_is_lost(seed: int) -> None:
    net = _net(seed, (1, 2))
    one, two = _start(net, 1, ""), _start(net, 2, "")
    _give(two, one.ip, private(1))
    net.run(1)
    _assert_calm(net)
    two.log.clear()
    net.stop(one)
    net.run(10)
    assert {host_of(each.addr) for each in two.seen(events.Dial)} == {one.ip, private(1)}
    net.run(UNREACHABLE_AFTER_S)
    assert [each.was_reached for each in two.mesh.unreachable_peers()] == [True, True]


@seeds
def test_a_floating_address_of_a_peer_that_has_dialled_in(seed: int) -> None:
    net, floating = SimulatedMesh(seed), "203.0.113.7"
    one, two, three = (_start(net, number, "") for number in (1, 2, 3))
    net.by_ip[floating] = one
    one.connect(2)
    net.run(5)
    _give(two, floating)
    net.run(5)
    two.mesh.add(two.mesh.configured(), replace=True)
    _assert_calm(net)
    net.by_ip[floating] = three
    if two.mesh.connections()[0].outbound:  # which of the two connections has stayed is chance
        net.stop(one)
    else:
        _give(two, floating)
    net.run(10)
    assert name_of(3) in two.core.peers
