"""Tests of IPv6 router advertisements of containers: others accept them, hosts do not.

::

    c1 c2 ══ weave ══ vethwebl… vethwebg… ══ lan ═╦═ guest
             │  ╚═ veth9 veth8 (host)             ╚═ lan0 ── eth1 outside
             mv0 (host)
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.advertisement import advertise
from tests.netns.host.hosted import HostWithoutRouter
from tests.waiting import until_sync
from weftnet.host.joined_bridges import join_bridges
from weftnet.host.service import HostSettings
from weftnet.lab.namespaces import Namespace

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(60),
]

LANS = """
ip link add lan type bridge; ip link set lan up; ip link set lan0 master lan up
ip link add veth8 type veth peer name veth9; ip link set veth9 master weave up; ip link set veth8 up
ip link add mv0 link weave type macvlan; ip link set mv0 up
"""


@pytest.fixture
def world() -> Iterator[HostWithoutRouter]:
    with HostWithoutRouter() as made:
        for where in (made.host, made.outside):
            # whoever has an address of its own needs no second to think it over
            made.spaces.sysctl(where, {"net/ipv6/conf/default/accept_dad": 0})
        made.sh(f"ip link add lan0 type veth peer name eth1 netns {made.outside.net_path}")
        made.sh("ip link set eth1 up", made.outside)
        made.sh(LANS)
        yield made


def gateways(world: HostWithoutRouter, where: Namespace | None = None) -> list[str]:
    """Return the interfaces that have a default route from an advertisement."""
    lines = world.sh("ip -6 route show default", where).splitlines()
    return sorted({line.partition(" dev ")[2].split()[0] for line in lines})


def speak(world: HostWithoutRouter, speaker: Namespace) -> None:
    """Send an advertisement; do nothing while the container's IPv6 address is not usable yet."""
    with suppress(OSError):
        world.spaces.call(speaker, lambda: advertise("eth0"))


def accept_all(world: HostWithoutRouter) -> None:
    """Undo every setting that protects the host from advertisements."""
    for interface in ("weave", "mv0", "veth8", "lan"):
        world.spaces.sysctl(world.host, {f"net/ipv6/conf/{interface}/accept_ra": 2})


def test_containers_advertise_to_each_other_and_to_no_host(world: HostWithoutRouter) -> None:
    speaker, listener = world.container(1), world.container(2)
    guest = world.spaces.create("guest")
    world.sh(f"ip link add veth5 type veth peer name eth0 netns {guest.net_path}")
    world.sh("ip link set veth5 master lan up")
    world.sh("ip link set eth0 up", guest)
    world.serve()
    world.spaces.call(world.host, lambda: join_bridges("weave", "lan"))
    until_sync(
        lambda: "joined bridges" in world.sh("nft list table bridge weave"), "rules for the LAN"
    )
    until_sync(
        lambda: "veth9" in world.sh("nft list set bridge weave uplinks"), "rules for the cable"
    )
    accept_all(world)

    def all_receive() -> bool:
        speak(world, speaker)
        return gateways(world, listener) == gateways(world, guest) == ["eth0"]

    until_sync(all_receive, "containers hear it, on both bridges")
    assert gateways(world) == []
    assert gateways(world, world.outside) == []
    # the host's own router is behind its uplink
    world.spaces.call(world.outside, lambda: advertise("eth1"))
    until_sync(lambda: gateways(world) == ["lan"], "the host hears its own router")


def test_links_on_the_bridge_refuse_them_without_a_packet_filter(world: HostWithoutRouter) -> None:
    """This covers links that were there before the node, and those that come later."""
    speaker = world.container(1)
    world.sh("echo 0 > /proc/sys/net/ipv6/conf/weave/accept_ra")
    until_sync(lambda: _received_by(world, speaker) == ["mv0", "veth8"], "accepted without us")
    world.sh("ip link set veth9 nomaster; ip -6 route flush dev veth8")
    world.serve(settings=HostSettings(packet_filter=False))
    until_sync(lambda: gateways(world) == [], "taken away")
    world.sh("ip link add mv1 link weave type macvlan; ip link set mv1 up")
    until_sync(lambda: world.sh("cat /proc/sys/net/ipv6/conf/mv1/accept_ra") == "0\n", "refused")
    assert _received_by(world, speaker) == []


def _received_by(world: HostWithoutRouter, speaker: Namespace) -> list[str]:
    speak(world, speaker)
    return gateways(world)
