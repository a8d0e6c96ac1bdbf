"""Tests that a container in a flow's path gets every packet, as it does without the flow cache.

The flows are those from pod a to b and c. The container ``wall`` is on h1, next to a and b.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterable

import pytest

from tests.netns.flow_cache.changes import Change, Command, Sysctl, ip, nft
from tests.netns.flow_cache.flows import Plan
from tests.netns.flow_cache.network import PLANS
from tests.netns.flow_cache.pair import MESSAGES, NetworkPair, find_broken
from tests.netns.support import netns, new_container
from weftnet.base.ip import Family
from weftnet.lab import plan as lab_plan

pytestmark = [*netns(), pytest.mark.alone]

_FLOWS = [plan for plan in PLANS if plan.client == "a" and not plan.service]
_FLOWS4 = [plan for plan in _FLOWS if plan.family is Family.IPV4]
_WALL, _WALL6 = lab_plan.container_address(1, 8), lab_plan.container_address6(1, 8)
_WALL_MAC, _WALL_PORT = lab_plan.container_mac(1, 8), "vethweplx1.8"
_HOST, _HOST6 = lab_plan.container_address(1, 254), lab_plan.container_address6(1, 254)
#: It keeps the cache's programs from the port, so they do not see packets leave or return.
_SHAPER = Command(
    "h1",
    f"tc qdisc add dev {_WALL_PORT} root tbf rate 1gbit burst 1mb limit 1mb",
    f"tc qdisc del dev {_WALL_PORT} root",
)


@pytest.fixture(scope="module", autouse=True)
async def wall(pair: NetworkPair) -> AsyncIterator[None]:
    for network in pair.networks:
        network.nodes["wall"] = new_container(network.lab, network.hosts["h1"], 8)
    ignoring = {
        f"net/{family}/conf/{device}/accept_redirects": 0
        for family in ("ipv4", "ipv6")
        for device in ("all", "eth0")
    }
    changes = [Sysctl(pod, ignoring) for pod in "abc"]
    pair.apply(changes)
    yield
    pair.undo(changes)
    for network in pair.networks:
        network.run("h1", f"ip link del {_WALL_PORT}")
        del network.nodes["wall"]
    pair.reopen(_FLOWS)


def _routes(gateway: str, gateway6: str = "") -> list[Change]:
    routes = [
        ip(one, "route", f"${other} via {gateway}") for one, other in ("ab", "ba", "ac", "ca")
    ]
    pairs6 = ("ac", "ca") if gateway6 else ()
    return [*routes, *(ip(one, "route", f"${other}6 via {gateway6}") for one, other in pairs6)]


def _firewall(node: str) -> list[Change]:
    forwarding = {"net/ipv4/ip_forward": 1, "net/ipv6/conf/all/forwarding": 1}
    return [Sysctl(node, forwarding), nft(node, "inet", "forward", "ct state invalid drop")]


def _check(pair: NetworkPair, node: str, changes: list[Change], plans: Iterable[Plan]) -> None:
    """Check that ``node`` gets all messages: of flows that were cached before, and of new ones."""
    names = {f"flow{plan.port}": plan for plan in plans}
    counters = "".join(f"counter {name} {{}}; " for name in names)
    rules = "".join(
        f"{plan.protocol} {side} {plan.port} meta length > 400 counter name {name}; "
        for name, plan in names.items()
        for side in ("sport", "dport")
    )
    chain = f"chain seen {{ type filter hook ingress device eth0 priority -400; {rules} }}"
    table = "table netdev seen"
    counting = Command(node, f"nft '{table} {{ {counters} {chain}; }}'", f"nft delete {table}")

    def count() -> dict[str, int]:
        listed = pair.cached.run(node, f"nft list counters {table}")
        return {name: int(each) for name, each in re.findall(r"(\w+) {\s+packets (\d+)", listed)}

    with pair.changed(counting, *changes):
        pair.reopen(plan for plan in names.values() if plan.protocol == "tcp")
        assert not find_broken(pair.compare())
        for _ in range(4):  # more than a period
            before = count()
            pair.observe()
            seen = {name: packets - before[name] for name, packets in count().items()}
            assert min(seen.values()) >= 2 * MESSAGES, seen


@pytest.mark.parametrize("shapers", [[], [_SHAPER]], ids=["plain", "shaped"])
async def test_a_firewall_on_the_same_host(pair: NetworkPair, shapers: list[Change]) -> None:
    _check(pair, "wall", [*shapers, *_firewall("wall"), *_routes(_WALL, _WALL6)], _FLOWS)


async def test_a_firewall_on_another_host(pair: NetworkPair) -> None:
    _check(pair, "d", [*_firewall("d"), *_routes("$d", "$d6")], _FLOWS)


async def test_a_firewall_to_which_the_host_routes(pair: NetworkPair) -> None:
    """Each packet leaves from the bridge's MAC address, as if the host had routed it once."""
    marking = f"ether saddr != {_WALL_MAC} meta pkttype host ip saddr {{ $a, $b, $c }}"
    ports = ", ".join(str(plan.port) for plan in _FLOWS4)
    rules = (f"{marking} th {side} {{ {ports} }} meta mark set 9" for side in ("sport", "dport"))
    detour = [
        *(ip("wall", "route", f"${pod} via {_HOST}") for pod in "abc"),
        ip("h1", "route", f"default via {_WALL} table 9"),
        ip("h1", "rule", "fwmark 9 table 9"),
        nft("h1", "inet", "prerouting", *rules),
    ]
    _check(pair, "wall", [_SHAPER, *_firewall("wall"), *detour, *_routes(_HOST)], _FLOWS4)


async def test_a_container_that_forwards_frames(pair: NetworkPair) -> None:
    """As a transparent bridge or a load balancer does, it keeps source MAC address and TTL."""
    pods = pair.cached.pods
    rules = (f"ip daddr ${pod} ether daddr set {pods[pod].mac} fwd to eth0" for pod in "abc")
    learning = f"bridge link set dev {_WALL_PORT}"
    changes = [
        _SHAPER,
        Command("h1", f"{learning} learning off flood off", f"{learning} learning on flood on"),
        Command("h1", f"bridge fdb replace {_WALL_MAC} dev {_WALL_PORT} master static"),
        nft("wall", "netdev", "ingress device eth0", *rules),
    ]
    _check(pair, "wall", [*changes, *_routes(_WALL)], _FLOWS4)


async def test_what_only_the_host_routes_is_cached(pair: NetworkPair) -> None:
    with pair.changed(*_routes(_HOST, _HOST6)):
        outcome = pair.compare()
        pair.warm_up()
    for plan in _FLOWS:
        assert any(" ttl 63 " in each for each in outcome[plan, 0].headers)
