"""Tests of peers that are given with a private and a public address, as Kubernetes Nodes are."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import Lan, SimulatedMesh, SimulatedMeshHost, ip_of
from weftnet.base.ip import Family
from weftnet.mesh import events
from weftnet.mesh.dialer import UNREACHABLE_AFTER_S, ConfiguredPeer
from weftnet.mesh.endpoints import host_of

FIRST, SECOND = "192.168.0.1", "192.168.0.2"
seeds = pytest.mark.parametrize("seed", range(8))


def _start(net: SimulatedMesh, number: int, *peers: tuple[str, ...]) -> SimulatedMeshHost:
    host = net.add(number, families=[Family.IPV4])
    host.mesh.add(ConfiguredPeer("|".join(each), each[0], more=each[1:]) for each in peers)
    return host


def _connected_at(host: SimulatedMeshHost) -> list[str]:
    return [host_of(each.addr) for each in host.mesh.connections() if each.state == "established"]


def _assert_quiet(net: SimulatedMesh) -> None:
    """Check that no host dials any more, and that none shows a target or a warning."""
    hosts = net.hosts.values()
    before = [each.dials for each in hosts]
    net.run(2 * UNREACHABLE_AFTER_S)
    assert [each.dials for each in hosts] == before
    assert not [one for each in hosts for one in each.mesh.targets()]
    assert not [one for each in hosts for one in each.mesh.unreachable_peers()]


@seeds
def test_the_public_address_is_not_dialled_while_the_private_one_responds(seed: int) -> None:
    net = SimulatedMesh(seed)
    net.lans = [Lan({FIRST: 1, SECOND: 2})]
    hosts = _start(net, 1, (SECOND, ip_of(2))), _start(net, 2, (FIRST, ip_of(1)))
    net.run(10)
    assert [_connected_at(each) for each in hosts] == [[SECOND], [FIRST]]
    dialled = {host_of(one.addr) for each in hosts for one in each.seen(events.Dial)}
    assert dialled == {FIRST, SECOND}
    _assert_quiet(net)


@seeds
def test_hosts_at_two_sites_connect_by_the_public_address(seed: int) -> None:
    net = SimulatedMesh(seed)
    net.undialable.add(2)
    _start(net, 1, (SECOND, ip_of(2)))
    home = _start(net, 2, (FIRST, "192.168.1.1", ip_of(1)))
    net.run(1)
    assert _connected_at(home) == [ip_of(1)]
    net.run(10)
    _assert_quiet(net)


@seeds
def test_a_peer_that_returns_between_two_dials_is_moved_to_its_private_address(seed: int) -> None:
    net = SimulatedMesh(seed)
    net.lans = [lan := Lan({FIRST: 1, SECOND: 2}, is_up=False)]
    one, two = _start(net, 1), _start(net, 2, (FIRST, ip_of(1)))
    net.run_until(lambda: two.dials == 2, 1)
    lan.is_up = True
    net.run(10)
    assert [host_of(each.addr) for each in two.seen(events.ConnectionAdded)] == [ip_of(1), FIRST]
    assert (_connected_at(one), _connected_at(two)) == ([SECOND], [FIRST])
    _assert_quiet(net)


@seeds
def test_two_sites_may_have_the_same_private_addresses(seed: int) -> None:
    net = SimulatedMesh(seed)
    net.lans = [Lan({FIRST: 1, SECOND: 2}), Lan({FIRST: 3})]
    net.undialable |= {1, 2}
    hosts = (
        _start(net, 1, (SECOND, ip_of(2)), (ip_of(3),)),
        _start(net, 2, (FIRST, ip_of(1)), (FIRST, ip_of(3))),
        _start(net, 3, (ip_of(1),), (SECOND, ip_of(2))),
    )
    net.run(30)
    assert [each.neighbours() for each in hosts] == [[2, 3], [1, 3], [1, 2]]
    _assert_quiet(net)
