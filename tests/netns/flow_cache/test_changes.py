"""Tests that a change of the host's rules or devices affects cached flows within a second.

The effect must be the same as without the flow cache.
"""

from __future__ import annotations

import signal
import socket

import pytest

from tests.netns.flow_cache.changes import Command, Flush, KillRouter, Move, Sysctl, ip, nft
from tests.netns.flow_cache.flows import Headers
from tests.netns.flow_cache.network import (
    HOSTS,
    LOCAL_TCP,
    LOCAL_UDP,
    LOCAL_UDP6,
    MASQUERADED_TCP,
    MASQUERADED_UDP,
    PLANS,
    REMOTE_TCP,
    REMOTE_UDP,
    SERVICE_TCP,
    TCP4_OVER_6,
    TCP6_OVER_4,
    UDP6_OVER_4,
    UDP6_OVER_6,
)
from tests.netns.flow_cache.pair import FOLLOWS_S, MESSAGES, NetworkPair, find_broken
from tests.netns.node.successors import stand_by
from tests.netns.support import netns
from weftnet.base.ip import Family

pytestmark = [*netns(), pytest.mark.alone]

_ON_H1 = {plan for plan in PLANS if "h1" in (HOSTS[plan.client], HOSTS[plan.server])}


async def test_a_drop_rule(pair: NetworkPair) -> None:
    dropped = {
        "h1": (REMOTE_TCP, LOCAL_UDP, TCP6_OVER_4),
        "h2": (REMOTE_UDP, SERVICE_TCP, LOCAL_UDP6),
        "h3": (TCP4_OVER_6, UDP6_OVER_6),
    }
    rules = [
        nft(host, "inet", "forward", *(f"{plan.protocol} dport {plan.port} drop" for plan in plans))
        for host, plans in dropped.items()
    ]
    with pair.changed(*rules):
        assert find_broken(pair.compare()) == set().union(*dropped.values())
    pair.reopen(PLANS)


async def test_a_flush_of_conntrack(pair: NetworkPair) -> None:
    ports = "{ 7000-8999 }"
    rules = (f"th {side} {ports} ct state new drop" for side in ("sport", "dport"))
    with pair.changed(nft("h1", "inet", "forward", *rules)):
        pair.warm_up()
        pair.apply([Flush("h1")])
        assert find_broken(pair.compare()) == _ON_H1
    pair.reopen(PLANS)


async def test_changed_routes(pair: NetworkPair) -> None:
    """One route leads the datagrams through a gateway, and one blocks a Service's endpoint."""
    other = pair.cached.hosts["h2"].address
    gateway = f"{other.rpartition('.')[0]}.254"
    with pair.changed(
        Sysctl("h1", {f"net/ipv4/conf/{each}/accept_redirects": 0 for each in ("all", "eth0")}),
        Sysctl("switch", {"net/ipv4/ip_forward": 1}),
        ip("switch", "address", f"{gateway}/24 dev sw0"),
        ip("h1", "route", f"{other} via {gateway}"),
        ip("h2", "route", "blackhole $a"),
    ):
        outcome = pair.compare()
    pair.reopen(PLANS)
    assert find_broken(outcome) == {MASQUERADED_TCP, MASQUERADED_UDP}
    assert any("at switch: mac h1 > switch " in each for each in outcome[REMOTE_TCP, 0].headers)


async def test_a_lower_mtu_of_a_port(pair: NetworkPair) -> None:
    mtu = pair.cached.hosts["h1"].mtu("weave")
    changes = [
        Command(
            HOSTS[pod], f"ip link set $port_{pod} mtu 700", f"ip link set $port_{pod} mtu {mtu}"
        )
        for pod in "bc"
    ]
    with pair.changed(*changes):
        pair.run(FOLLOWS_S)
        cached, plain = pair.observe()
    pair.reopen(PLANS)
    for plan in (LOCAL_UDP, REMOTE_UDP):
        assert cached[plan, 0] == plain[plan, 0]
        assert cached[plan, 0].count == MESSAGES / 2, "only the short ones fit"


async def test_moved_containers(pair: NetworkPair) -> None:
    """Two swap their hosts, so a local flow becomes a remote one, and the other way round."""
    with pair.changed(Move("b", "h2"), Move("c", "h1")):
        outcome = pair.compare((REMOTE_TCP, REMOTE_UDP, LOCAL_TCP, LOCAL_UDP))
    assert not find_broken(outcome)
    assert any("at switch" in each for each in outcome[LOCAL_UDP, 0].headers)
    assert not any("at switch" in each for each in outcome[REMOTE_UDP, 0].headers)


async def test_a_limit_rule_sees_each_packet(pair: NetworkPair) -> None:
    rule = f"udp dport {REMOTE_UDP.port} limit rate over 10/second burst 1 packets drop"
    with pair.changed(nft("h1", "inet", "forward", rule)):
        pair.run(FOLLOWS_S)
        pair.cached.count_uncached()
        for outcome in pair.observe():
            assert find_broken(outcome) == {REMOTE_UDP}
        assert {f"{plan} on h1" for plan in _ON_H1} <= set(pair.find_uncached())


async def test_a_limit_rule_for_ipv6_leaves_ipv4_cached(pair: NetworkPair) -> None:
    rule = f"udp dport {UDP6_OVER_4.port} limit rate over 10/second burst 1 packets drop"
    with pair.changed(nft("h1", "ip6", "forward", rule)):
        pair.run(FOLLOWS_S)
        pair.cached.count_uncached()
        for outcome in pair.observe():
            assert find_broken(outcome) == {UDP6_OVER_4}
        by_ipv6 = (plan for plan in _ON_H1 if plan.family is Family.IPV6 or plan.client == "e")
        assert set(pair.find_uncached()) == {f"{plan} on h1" for plan in by_ipv6}
        cache = (await pair.cached.hosts["h1"].report())["FlowCache"]
        assert cache["Enabled"]
        assert cache["IPv6Reason"].endswith("needs each packet (limit)")


async def test_a_killed_router(pair: NetworkPair) -> None:
    with pair.changed(KillRouter("h1")):
        remote = _ON_H1 - {LOCAL_TCP, LOCAL_UDP}
        assert not find_broken(pair.compare(set(PLANS) - remote))
        pair.cached.count_uncached()
        # How far a lost message gets is up to chance: when its sender's neighbour entry fails, when
        # the other routers fall back to the sleeve, and which frames then share a datagram.
        for outcome in pair.observe():
            for lost in (outcome[plan, direction] for plan in remote for direction in (0, 1)):
                assert lost.count == 0
                assert not any("at switch: mac h1 >" in each for each in lost.headers)
        assert f"{LOCAL_TCP} on h1" in pair.find_uncached()
    pair.warm_up()


@pytest.mark.daily
async def test_a_successor_caches_the_same_connections(pair: NetworkPair) -> None:
    network, host = pair.cached, pair.cached.hosts["h1"]
    old, (router,) = host.weft, host.pids("router")
    assert old is not None
    host.weft = await stand_by(network.lab, host)
    pair.warm_up()
    ports = [flow.client_port for flow in network.flows.values()]
    old.kill(signal.SIGTERM)
    pair.run_until(lambda: router not in host.pids("router"), "the predecessor ends")
    pair.run(FOLLOWS_S)
    pair.warm_up()
    assert [flow.client_port for flow in network.flows.values()] == ports, "one was broken"
    old.close()


@pytest.mark.daily
async def test_a_lower_mtu_of_the_uplink(pair: NetworkPair) -> None:
    """Longer frames would pass the veth pair. When the router takes them over is up to chance."""
    uplink = pair.cached.hosts["h2"].read("/sys/class/net/eth0/address")
    with pair.changed(Command("h2", "ip link set eth0 mtu 950", "ip link set eth0 mtu 1500")):
        pair.run(FOLLOWS_S)
        sent = [each for each in pair.record(0.2) if each[6:12].hex(":") == uplink]
    vxlan = [each for each in sent if Headers(Headers(each).inner).protocol == socket.IPPROTO_UDP]
    assert any(pair.cached.flows[REMOTE_UDP].tag(0, 1) in each for each in sent)
    assert all(len(each) <= 14 + 950 for each in vxlan)
    _forget_path_mtus(pair)


def _forget_path_mtus(pair: NetworkPair) -> None:
    """Restore the shared networks, whose pods would otherwise send fragments for ten minutes."""
    nodes = [(network, name) for network in pair.networks for name in network.nodes]

    def is_wide_again() -> bool:
        for network, name in nodes:
            network.run(name, "ip route flush cache")
            network.run(name, "ip -6 route flush cache")
        pair.run(0.3)
        return not any("mtu" in network.run(name, "ip route show cache") for network, name in nodes)

    pair.run_until(is_wide_again, "the routers find the wider path")
    pair.reopen(PLANS)
    pair.warm_up()  # the neighbour learns of the wider path from the next heartbeat
