"""Tests with real packets that the host's NAT rules leave bridged frames alone."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.netns.host.hosted import HOST, SILENCE_S, HostWithoutRouter, expose, serve
from tests.waiting import until_sync

pytestmark = [pytest.mark.netns, pytest.mark.timeout(240)]

#: The client's and the server's address. The server is also the client's router to the last one.
PAIRS = (
    ("10.32.0.10", "10.32.0.11"),
    ("fd00:32::a20:a", "fd00:32::a20:b"),
    ("10.32.0.10", "198.51.100.1"),
)
_RULES = (
    "PREROUTING -p tcp --dport 80 -j REDIRECT --to-ports 8080",
    "POSTROUTING -j MASQUERADE",
)
#: A port forward and a masquerade that name no interface, as each tool writes them.
TOOLS = {
    kind: ";".join(f"ip{v}tables-{kind} -t nat -A {each}" for v in ("", 6) for each in _RULES)
    for kind in ("nft", "legacy")
} | {
    "nftables": """nft 'table inet mine {
        chain a { type nat hook prerouting priority -150; tcp dport 80 redirect to :8080; }
        chain b { type nat hook postrouting priority 0; masquerade; }; }'"""
}


class Site:
    """A dual-stack host with two containers, which it also routes for."""

    def __init__(self, world: HostWithoutRouter) -> None:
        self.world = world
        self.client, self.server = (
            world.container(n, f"10.32.0.{n}/12", f"fd00:32::a20:{n:x}/108 nodad") for n in (10, 11)
        )
        world.sh("ip addr add 198.51.100.1/32 dev lo", self.server)
        world.sh("ip route add 198.51.100.1 via 10.32.0.11", self.client)
        world.sh("ip route add default via 10.32.0.1", self.client)
        self.listeners = [world.listen(self.server, address, 80) for _, address in PAIRS]
        for address in (HOST, "10.32.0.1"):
            world.spaces.sysctl(world.host, {"net/ipv4/ip_nonlocal_bind": 1})
            world.listen(world.host, address, 8080)

    def until_spared(self) -> None:
        until_sync(
            lambda: self.world.sh("nft list ruleset").count("chain bridged-") == 4,
            "the node has noticed the NAT rules",
        )


@pytest.fixture
def site() -> Iterator[Site]:
    with HostWithoutRouter() as world:
        yield Site(world)


@pytest.mark.parametrize("tool", TOOLS)
def test_nat_applies_only_to_packets_for_the_host(site: Site, tool: str) -> None:
    world = site.world
    expose(serve(world))
    assert "bridged-" not in world.sh("nft list ruleset")
    world.sh(TOOLS[tool])
    site.until_spared()
    for (source, address), listener in zip(PAIRS, site.listeners, strict=True):
        assert world.source_seen(listener, site.client, address, 80) == source
    assert world.connect(world.outside, HOST, 80)
    assert world.connect(site.client, HOST, 80)


def test_a_service_and_a_deny_still_apply(site: Site) -> None:
    world = site.world
    world.sh("iptables -t nat -A PREROUTING -d 10.96.0.1 -j DNAT --to-destination 10.32.0.11")
    world.sh(TOOLS["nft"])
    expose(serve(world))
    site.until_spared()
    assert world.source_seen(site.listeners[0], site.client, "10.96.0.1", 80) == "10.32.0.1"
    world.sh("iptables -A FORWARD -p tcp --dport 80 -j DROP")
    assert not world.connect(site.client, "10.32.0.11", 80, SILENCE_S)


def test_the_rules_follow_the_mac_address_of_the_bridge(site: Site) -> None:
    """Otherwise packets for Services would pass for bridged frames."""
    world = site.world
    world.sh(TOOLS["nft"])
    serve(world)
    site.until_spared()
    world.sh("ip link set weave address 02:00:00:00:00:77")
    until_sync(lambda: "!= 02:00:00:00:00:77" in world.sh("nft list table ip weave"), "a new rule")
