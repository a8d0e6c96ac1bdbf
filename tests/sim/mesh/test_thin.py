"""Tests of the thin mesh: which connections there are, and that they stay as they are."""

from __future__ import annotations

import itertools
import random

import pytest

from tests.sim.mesh.net import Items, SetChannel, SimulatedMesh, ip_of, name_of
from tests.sim.mesh.thin import activity, grow, in_order, is_settled, ring_links, start
from weftnet.base.ip import Family
from weftnet.mesh import events
from weftnet.mesh.connection.spanning_tree import Weight, checksum, is_outside_tree, rank
from weftnet.mesh.dialer import FIRST_DIALS, ConfiguredPeer
from weftnet.mesh.thin.orders import distance
from weftnet.mesh.thin.thin_mesh import RETRY_MAX_S
from weftnet.mesh.topology.peer import ConnectionRecord, Peer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.topology import encode_update

pytestmark = [pytest.mark.sim, pytest.mark.slow]

#: Enough hosts for the four orders to leave most pairs unconnected.
SIZE = 20


def _thin(size: int = SIZE, **options: object) -> SimulatedMesh:
    net = SimulatedMesh()
    grow(net, range(1, size + 1), **options)
    return net


def _numbers(net: SimulatedMesh) -> list[int]:
    return [host.number for host in net.alive()]


def _versions(net: SimulatedMesh) -> list[int]:
    return [version for _, version in activity(net)]


def _is_thin(net: SimulatedMesh) -> bool:
    """Return whether the hosts agree, and have no connections but their successors' and seed's."""
    rings, links = ring_links(_numbers(net)), set(net.pairs())
    return rings <= links and all(1 in link for link in links - rings) and is_settled(net)


def _assert_quiet(net: SimulatedMesh, seconds: float) -> None:
    before = activity(net)
    net.run(seconds)
    assert activity(net) == before
    for host in net.alive():
        assert (host.mesh.targets(), host.mesh.unreachable_peers()) == ([], [])


def _assert_orders_are_closed(net: SimulatedMesh, undialable: set[int]) -> None:
    """Check that in each order every host has a neighbour, the next dialable host at the latest."""
    for order in range(4):
        ring = in_order(net.hosts, order)
        for at, number in enumerate(ring):
            near = net.hosts[number].neighbours()
            following = (*ring[at + 1 :], *ring[:at])
            assert (
                next(each for each in following if each in near or each not in undialable) in near
            )


def test_hosts_that_were_given_the_same_peer_have_at_most_12_neighbours() -> None:
    net = _thin(24)
    assert _is_thin(net)
    assert all(host.mesh.is_thin for host in net.alive())
    assert max(len(host.neighbours()) for host in net.alive()) <= 12
    assert len(set(net.pairs()) - ring_links(net.hosts)) == 4
    assert all(len(host.mesh.cached_addresses()) > 12 for host in net.alive())
    _assert_quiet(net, 70)


def test_a_join_is_quick_and_cheap_and_never_breaks_a_route() -> None:
    net = _thin()
    before = {host: (host.bytes_received, host.mesh.terminations) for host in net.alive()}
    newcomer = start(net, SIZE + 1, 1)

    def is_done() -> bool:
        assert all(len(host.core.routes.frame_routes()) >= SIZE for host in before)
        return _is_thin(net)

    assert net.run_until(is_done, 10, every_s=0.05) <= 5
    assert newcomer.dials <= 5
    assert sum(host.bytes_received - was[0] for host, was in before.items()) / SIZE <= 60_000
    assert any(host.seen(events.ConnectionGone) for host in before)
    assert all(host.mesh.terminations == was[1] for host, was in before.items())


def test_the_mesh_is_thin_above_the_limit_and_full_again_below_three_quarters() -> None:
    net = _thin(16, full_mesh_limit=16)
    assert len(net.pairs()) == 16 * 15 // 2
    grow(net, [17], full_mesh_limit=16)
    assert _is_thin(net)
    for number in range(17, 12, -1):
        net.stop(net.hosts[number])
    net.run(10)
    assert _is_thin(net)
    net.stop(net.hosts[12])
    net.run(15)
    assert not any(host.mesh.is_thin for host in net.alive())
    assert len(net.pairs()) == 11 * 10 // 2


def test_the_rest_agree_after_a_third_has_died_and_take_it_back() -> None:
    net = _thin(24)
    # the seed, and all neighbours of one host
    victim = min(net.alive()[1:], key=lambda host: len({1, *host.neighbours()}))
    dead = list(dict.fromkeys([1, *victim.neighbours(), *set(net.hosts) - {victim.number}]))[:8]
    assert set(victim.neighbours()) <= set(dead)
    for number in dead:
        net.stop(net.hosts[number])
    assert net.run_until(lambda: _is_thin(net), 60, every_s=0.5) <= 30
    for number in dead:
        start(net, number, *{1} - {number})
    assert net.run_until(lambda: _is_thin(net), 60, every_s=0.5) <= 30


def test_two_thin_halves_without_a_common_peer_find_each_other() -> None:
    net = _thin()
    for host in net.alive():
        host.connect(replace=True)
    halves = set(range(1, 11)), set(range(11, SIZE + 1))
    net.part(*halves)
    net.run(75)
    versions = _versions(net)
    net.run(40)
    assert _versions(net) == versions  # although the other half is dialled in vain
    assert all(net.agree(*half) for half in halves)
    assert all(host.mesh.is_thin for host in net.alive())
    net.heal()
    assert net.run_until(lambda: _is_thin(net), 90, every_s=0.5) <= 30


def test_a_configured_peer_stays_a_neighbour_until_it_is_forgotten() -> None:
    net = _thin()
    rings = ring_links(net.hosts)
    pairs = map(frozenset, itertools.combinations(range(2, SIZE + 1), 2))
    one, two = link = next(pair for pair in pairs if pair not in rings)
    net.hosts[one].connect(two)
    net.run(10)
    assert link in net.pairs()
    _assert_quiet(net, 30)
    net.hosts[one].mesh.forget([ip_of(two)])
    net.run(5)
    assert link not in net.pairs()


@pytest.mark.parametrize("source", ["user", "cache"])
def test_a_host_that_knows_all_addresses_dials_only_a_few(source: str) -> None:
    net = _thin()
    others = list(net.hosts)
    host = start(net, SIZE + 1)
    if source == "user":
        host.connect(*others)
    else:
        host.mesh.restore_addresses({name_of(each): f"{ip_of(each)}:6783" for each in others})
    net.run(10)
    assert host.dials <= FIRST_DIALS + 4
    assert _is_thin(net)
    _assert_quiet(net, 30)


def test_many_dead_addresses_delay_a_start_only_by_seconds() -> None:
    net = SimulatedMesh()
    net.undialable = set(range(2, 101))
    for number in net.undialable:
        start(net, number)
    start(net, 101)
    host = start(net, 1, *range(2, 102))
    assert net.run_until(lambda: host.neighbours() == [101], 60, every_s=0.1) < 5


def test_a_seed_at_its_connection_limit_drops_below_it_again() -> None:
    net = SimulatedMesh()
    start(net, 1, conn_limit=14)
    for number in range(2, 25):
        start(net, number, 1)
    net.run(60)
    assert _is_thin(net)
    assert len(net.hosts[1].neighbours()) <= 12
    _assert_quiet(net, 30)


def test_legacy_peers_keep_their_connections_and_each_broadcast_arrives_once() -> None:
    net, old = _thin(16), range(17, 27)
    new = _numbers(net)
    for number in old:
        net.add(number, full_mesh_limit=0).connect(1)
    net.run(30)
    assert is_settled(net)
    assert all(len(net.hosts[number].neighbours()) == len(net.hosts) - 1 for number in old)
    assert ring_links(new) <= set(net.pairs())
    assert all(len(set(net.hosts[number].neighbours()) - set(old)) <= 12 for number in new)
    _assert_quiet(net, 40)
    channels = {host: SetChannel() for host in net.alive()}
    for host, channel in channels.items():
        host.core.gossip.register("test", channel)
    for host in channels:
        host.core.gossip.broadcast("test", Items(frozenset({"x"})))
        host.sync()
    net.run(1)
    for host, channel in channels.items():
        others = [each.name for each in channels if each is not host]
        assert sorted(source for source, _ in channel.broadcasts) == others


@pytest.mark.parametrize(
    "options",
    [{"full_mesh_limit": 0}, {"discovery": False}, {"full_mesh_limit": 64}],
    ids=["never thin", "no discovery", "higher limit"],
)
def test_a_peer_that_is_not_thin_is_a_neighbour_of_all(options: dict[str, object]) -> None:
    net = _thin(16)
    host = start(net, 17, 1, **options)
    net.run(20)
    assert not host.mesh.is_thin
    assert len(host.neighbours()) == 16
    _assert_quiet(net, 40)


@pytest.mark.parametrize("dialable", [12, 3])
def test_peers_behind_nat_are_passed_over(dialable: int) -> None:
    net = SimulatedMesh()
    net.undialable = set(range(dialable + 1, 19))
    grow(net, range(1, 19))
    net.run(60)
    # a hub passes an update to some of its neighbours, and periodic gossip brings it to the rest
    assert net.run_until(lambda: is_settled(net), 300, every_s=5) < 300
    _assert_orders_are_closed(net, net.undialable)
    assert all(len(host.neighbours()) >= min(4, dialable) for host in net.alive())
    versions = _versions(net)
    net.run(120)
    assert _versions(net) == versions
    assert not any(each.last_error for host in net.alive() for each in host.mesh.targets())
    net.undialable = set()
    assert net.run_until(lambda: _is_thin(net), RETRY_MAX_S, every_s=5) < RETRY_MAX_S


def test_an_address_that_leads_to_another_peer_is_passed_over() -> None:
    net = _thin(16)
    ring = in_order(range(1, 18), 0)
    hidden = ring[(ring.index(17) + 1) % len(ring)]
    far = next(each for each in range(2, 17) if frozenset({each, 17}) not in ring_links(ring))
    net.by_ip[ip_of(hidden)] = net.hosts[far]
    host = start(net, 17, 1)
    net.run(20)
    assert name_of(far) in [each.peer for each in host.seen(events.ConnectionAdded)]
    _assert_orders_are_closed(net, {hidden})
    _assert_quiet(net, 40)


@pytest.mark.parametrize("mixed", [False, True])
def test_ipv6(mixed: bool) -> None:
    """With ``mixed``, a third of the hosts has only IPv4, and a third only IPv6."""
    net = SimulatedMesh()
    kinds = [list(Family), [Family.IPV4], [Family.IPV6]] if mixed else [[Family.IPV6]]
    for number in range(1, 19):
        families = kinds[(number - 1) % len(kinds)]
        seed = ip_of(1, families[0])
        host = start(net, number, families=families)
        host.mesh.add([ConfiguredPeer(seed, seed)] if number > 1 else [])
        net.run(0.1)
    net.run(30)
    assert is_settled(net) if mixed else _is_thin(net)
    assert all(3 <= len(host.neighbours()) < 17 for host in net.alive())
    _assert_quiet(net, 40)


@pytest.mark.parametrize("weight", [checksum, distance])
@pytest.mark.parametrize("seed", range(5))
def test_the_links_that_nodes_keep_are_the_minimum_spanning_tree(weight: Weight, seed: int) -> None:
    rng, names = random.Random(seed), [name_of(number) for number in range(12)]
    links = rng.sample(list(itertools.combinations(names, 2)), 20)
    records = {name: Peer(name, uid=1, version=1) for name in names}
    for name, peer in records.items():
        ends = [end for link in links if name in link for end in link if end != name]
        peer.set_connections({end: ConnectionRecord(end, "", False, True) for end in ends})
    parts = {name: {name} for name in names}
    for one, two in sorted(links, key=lambda link: rank(*link, weight)):
        for ourself, other in ((one, two), (two, one)):
            peers = Peers(Peer(ourself, uid=1), rng)
            peers.apply_update(encode_update(records.values()))
            for record in records[ourself].connections.values():
                peers.set_own_connection(record)
            assert is_outside_tree(peers, other, weight) == (two in parts[one])
        joined = parts[one] | parts[two]
        parts |= dict.fromkeys(joined, joined)
