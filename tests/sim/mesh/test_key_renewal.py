"""Tests of renewing the key of a connection's TCP stream, over hours of virtual time."""

from __future__ import annotations

import pytest

from tests.sim.mesh.net import SimulatedMesh, SimulatedMeshHost
from weftnet.contract.features import Feature
from weftnet.crypto.renewal import EXPIRED, INTERVAL_S, LIFETIME_S, Renewal
from weftnet.mesh import events

RENEWS = ((Feature.KEY_RENEWAL, "true"),)


def connected(
    *features: tuple[tuple[str, str], ...],
) -> tuple[SimulatedMesh, list[SimulatedMeshHost]]:
    net = SimulatedMesh()
    hosts = [net.add(n, password=b"x", features=each) for n, each in enumerate(features, 1)]
    hosts[0].connect(2)
    net.run(5)
    return net, hosts


def renewal_of(host: SimulatedMeshHost) -> Renewal:
    (connection,) = host.core.connections()
    assert connection.renewal is not None
    return connection.renewal


def test_keys_change_and_the_topology_does_not() -> None:
    net, hosts = connected(RENEWS, RENEWS)
    before = hosts[0].topology()
    net.run(INTERVAL_S / 2)
    buffers = [renewal_of(host).current.secret for host in hosts]
    old = bytes(buffers[0])
    net.run(3 * INTERVAL_S)
    assert old not in buffers
    for host in hosts:
        assert renewal_of(host).current.number >= 4
        assert host.topology() == before
        assert not host.seen(events.ConnectionGone)


@pytest.mark.slow
@pytest.mark.parametrize("features", [(RENEWS, ()), ((), RENEWS)])
def test_a_peer_without_the_feature_gets_no_message_and_stays(features) -> None:
    net, hosts = connected(*features)
    net.run(LIFETIME_S + 60)
    for host in hosts:
        assert (renewal_of(host).current.number, host.core.messages_ignored) == (0, 0)
        assert not host.seen(events.ConnectionGone)


@pytest.mark.slow
@pytest.mark.parametrize("silent", [0, 1])
def test_a_peer_that_never_renews_is_connected_anew(silent: int) -> None:
    net, hosts = connected(RENEWS, RENEWS)
    broken = renewal_of(hosts[silent])
    broken.agreed = broken.initiates = False
    net.run(LIFETIME_S + 120)
    closures = [each.closure for each in hosts[1 - silent].seen(events.ConnectionGone)]
    # both ends dial again, and the random UIDs decide whether a duplicate is added first
    assert [each.text for each in closures if not each.is_redundant] == [EXPIRED]
    assert [renewal_of(host).current.number for host in hosts] == [1, 1]
