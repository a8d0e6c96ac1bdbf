"""Tests that all nodes get all records of the channel WeftNetworks cheaply, whatever fails.

test_table.py has the tests of the replicated table that do not depend on networks.
"""

from __future__ import annotations

import itertools
import random
from contextlib import suppress

import pytest

from tests.sim.mesh.net import SimulatedMesh, name_of
from tests.sim.mesh.networks import SimulatedNetworksNode, agree, endpoint, ring_of, start
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.mesh.gossip import table
from weftnet.mesh.gossip.replication import CATCH_UP_S
from weftnet.mesh.topology.departures import LEAVE_S


def test_nothing_is_sent_without_records_or_changes(received):
    net = SimulatedMesh()
    nodes = start(net, 5)
    net.run(60)
    assert not received
    nodes[0].acquire("front")
    net.run(10)
    assert agree(nodes)
    before = len(received), [node.polls for node in nodes]
    net.run(300)
    assert (len(received), [node.polls for node in nodes]) == before


@pytest.mark.slow
def test_the_start_of_a_container_sends_only_its_endpoint(received):
    net = SimulatedMesh()
    nodes = start(net, 4)
    nodes[0].core.set_endpoints(map(endpoint, range(1000)))
    net.run(10)
    received.clear()
    nodes[0].core.set_endpoints(map(endpoint, range(1001)))
    net.run(10)
    assert sum(received) < 1500
    assert agree(nodes)


def test_records_cross_legacy_peers_and_come_from_a_host_that_is_down():
    net = SimulatedMesh()
    first, second = start(net, 2, discovery=False)
    made = second.acquire("front")
    net.run(1)
    net.stop(second.host)
    net.add(3, discovery=False).connect(1)
    net.add(4, families=[Family.IPV4], discovery=False).connect(3)
    late = SimulatedNetworksNode(net, 5, 4, discovery=False)
    net.run(20)
    assert late.core.get("front").hosts == made.hosts
    late.acquire("back")
    net.run(0.1)
    assert first.core.get("back")
    assert f"{name_of(3)}(host3), {name_of(4)}(host4);" in first.warnings()


def test_a_newcomer_catches_up_and_waits_only_once_for_weave_net():
    net = SimulatedMesh()
    start(net, 2)[1].acquire("front", "10.40.0.0/24")
    net.run(5)
    late = SimulatedNetworksNode(net, 3, 1)
    peers = late.core.replication
    net.run_until(lambda: late.host.mesh.connection_count, 5)
    peers.catch_up()
    assert net.run_until(lambda: not peers.is_catching_up, 10) < 1.5
    assert str(late.acquire("front").subnet) == "10.40.0.0/24"
    net.add(4).connect(1)
    net.run(1)
    peers.catch_up()
    assert net.run_until(lambda: not peers.is_catching_up, 10) < CATCH_UP_S + 0.1
    peers.catch_up()
    assert not peers.is_catching_up


def test_endpoints_survive_a_restart_and_stay_with_a_direct_path():
    net = SimulatedMesh()
    plain, with_path, timed_out, owner = start(net, 4)
    owner.core.set_endpoints(map(endpoint, (1, 2)))
    net.run(1)
    net.stop(owner.host)
    net.run(3)
    owner = SimulatedNetworksNode(net, 4, 1, skew_s=-500)
    owner.core.set_endpoints([endpoint(1)])
    assert net.run_until(lambda: endpoint(1) not in plain.core.endpoints[owner.name], 20) == 20
    assert plain.core.endpoints[owner.name] == (endpoint(1),)

    with_path.paths.add(owner.name)
    net.stop(owner.host)
    timed_out.core.replication.peer_timed_out(owner.name)
    net.run(3)
    assert plain.core.endpoints
    assert not timed_out.core.endpoints
    net.run(LEAVE_S + 30)
    assert with_path.core.endpoints
    assert not plain.core.endpoints


@pytest.mark.parametrize("how", ["forget", "nickname", "ring"])
def test_removal_reaches_a_host_that_was_down_and_the_owner_can_return(how):
    net = SimulatedMesh()
    ring = ring_of({"10.32.0.0": 1, "10.40.0.0": 3}) if how == "ring" else ()
    first, second, owner = start(net, 3, ring)
    owner.acquire("front")
    net.run(1)
    first.core.forget("front")
    first.core.remove_peer("host3")
    assert first.core.get("front"), "the owner is reachable"
    net.stop(second.host)
    net.stop(owner.host)
    net.run(5)
    if how == "forget":
        first.core.forget("front")
    elif how == "nickname":
        first.core.remove_peer("host3")
    else:
        first.core.set_ring(ring[:1])
    second = SimulatedNetworksNode(net, 2, 1, before=second)
    assert second.core.get("front")
    net.run(5)
    assert agree([first, second])
    owner = SimulatedNetworksNode(net, 3, 1, before=owner)
    net.run(5)
    assert second.core.get("front").hosts == {owner.name}


def test_a_host_that_leaves_withdraws_its_networks_but_isolates_them():
    net = SimulatedMesh()
    first, second = start(net, 2)
    second.acquire("front")
    for is_leaving in (False, True, False):
        second.core.set_leaving(is_leaving)
        net.run(0.1)
        assert bool(first.core.networks) is not is_leaving
        assert second.core.catalogue.enforced


def test_endpoints_over_the_limit_displace_no_network_and_no_other_host(monkeypatch, received):
    net = SimulatedMesh()
    first, second, greedy = start(net, 3)
    greedy.core.set_endpoints(map(endpoint, range(100)))
    monkeypatch.setattr(table, "ORIGIN_BYTES_MAX", 3000)
    greedy.acquire("front")
    second.core.set_endpoints([endpoint(500)])
    net.run(100)
    assert 0 < len(first.core.endpoints[greedy.name]) < 20
    assert first.core.endpoints[second.name]
    assert first.core.get("front")
    received.clear()
    net.run(60)
    assert len(received) < 60, "a repair that cannot succeed backs off"


def report_silence(net: SimulatedMesh) -> None:
    """Withdraw the connections that cross a partition, as the routers' echoes do."""
    for host in net.alive():
        for conn, link in list(host.links.items()):
            host.mesh.overlay_silent(conn, silent=not net.connected(link.dialler, link.acceptor))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_random_histories_keep_names_apart_and_converge(seed, monkeypatch):
    monkeypatch.setattr(table, "TOMBSTONES_MAX", 4 if seed % 2 else 1000)
    net, rng = SimulatedMesh(seed), random.Random(seed)
    firsts = {f"10.40.0.{32 * index}": index % 4 + 1 for index in range(8)}
    ring = ring_of(firsts)
    nodes = start(net, 4, ring)
    #: The names that each host has had: a peer cannot know of a release behind a partition.
    had = set()

    def check() -> bool:
        for node in nodes:
            own = sorted(one.subnet.range for one in node.core.own)
            assert not any(a.overlaps(b) for a, b in itertools.pairwise(own))
            assert set(node.core.own) <= set(node.core.catalogue.enforced.values())
            for one, (ip, owner) in itertools.product(node.core.own, firsts.items()):
                assert (owner, one.name) in had or not node.is_member(one.name, ip)
        return False

    for _ in range(40):
        number, name = rng.randint(1, 4), rng.choice("abc")
        node = nodes[number - 1]
        match rng.randrange(10):
            case 0:
                net.part(set(), set(rng.sample(range(1, 5), 2)))
            case 1:
                net.heal()
            case 2:
                before, skew_s = rng.choice((node, node, None)), rng.randint(-900, 900)
                nodes[number - 1] = SimulatedNetworksNode(
                    net, number, 1, 2, before=before, skew_s=skew_s
                )
                nodes[number - 1].core.set_ring(ring)
            case 3:
                node.drop(name)
            case 4:
                node.core.forget(name)
            case 5:
                node.core.set_endpoints(map(endpoint, rng.sample(range(9), rng.randrange(4))))
            case _:
                with suppress(ConfigError):
                    node.acquire(name, rng.choice(("", "10.40.0.0/24", "10.40.0.0/25")))
                    had.add((number, name))
        report_silence(net)
        wait_s = rng.choice((0.001, 0.1, 3, 70))
        net.run_until(check, wait_s, every_s=wait_s / 4)
    net.heal()
    report_silence(net)
    net.run_until(net.agree, 600, every_s=5)
    net.run(70)
    assert agree(nodes)
