"""Tests of what a host forwards through a gateway that the node has made by itself.

Ref: docs/protocol/packet-filter.md#closed-gateways.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Network, ip_address
from typing import NamedTuple

import pytest

from tests.netns.host.hosted import (
    HOST,
    OUTSIDE,
    SILENCE_S,
    HostServiceThread,
    HostWithoutRouter,
    expose,
    hide,
    serve,
)
from tests.waiting import until_sync
from weftnet.base.ip import Family
from weftnet.host.address_spec import Access
from weftnet.host.firewall.ports import Port, Published
from weftnet.lab.namespaces import Namespace

pytestmark = [pytest.mark.netns, pytest.mark.timeout(120)]

RANGE = IPv4Network("10.32.0.0/12")


class Addresses(NamedTuple):
    """The addresses of one family; ``other`` is a container on podman's bridge."""

    host: str
    outside: str
    pod: str
    other: str
    floating: str


IPV4 = Addresses(HOST, OUTSIDE, "10.32.0.10", "10.88.0.2", "192.0.2.100")
IPV6 = Addresses("2001:db8::1", "2001:db8::2", "fd00:32::a20:a", "fd88::2", "2001:db8::100")
both_families = pytest.mark.parametrize("at", [IPV4, IPV6], ids=["ipv4", "ipv6"])


class Routed(HostWithoutRouter):
    """A host through which the outside routes the overlay, with a container on each bridge."""

    def __init__(self) -> None:
        super().__init__()
        quick = {f"net/ipv6/conf/{each}/accept_dad": 0 for each in ("all", "default")}
        self.spaces.sysctl(self.host, quick | {"net/ipv6/conf/all/forwarding": 1})
        self.sh(f"ip addr add {IPV6.host}/64 dev eth0 nodad; ip addr add fe80::1/64 dev eth0 nodad")
        self.sh("ip addr add fe80::7/64 dev weave nodad")
        self.sh(f"ip addr add {IPV6.outside}/64 dev eth0 nodad", self.outside)
        self.sh(f"ip route add default via {HOST}", self.outside)
        self.sh(f"ip route add default via {IPV6.host}", self.outside)
        self.pod = self.container(1, f"{IPV4.pod}/12", f"{IPV6.pod}/108 nodad", gateway="10.32.0.1")
        self.sh("ip route add default via fd00:32::a20:1", self.pod)
        self.other = self.container(2, "10.88.0.2/16", "fd88::2/64 nodad", gateway="10.88.0.1")
        self.sh("ip route add default via fd88::1", self.other)
        self.sh(
            "ip link add podman0 up type bridge; ip link set vethwepl2 down name veth0;"
            "ip link set veth0 master podman0 up;"
            "ip addr add 10.88.0.1/16 dev podman0; ip addr add fd88::1/64 dev podman0 nodad"
        )

    def is_closed(self, client: Namespace, address: str, port: int = 80) -> bool:
        """Return True if no TCP connection can be made."""
        return not self.connect(client, address, port, SILENCE_S)


@pytest.fixture
def world() -> Iterator[Routed]:
    with Routed() as made:
        yield made


def with_gateway(world: Routed, **settings: bool) -> HostServiceThread:
    served = serve(world, **settings)
    served.call(served.service.addresses.allocate, "weave", RANGE, None)
    return served


def publish(served: HostServiceThread, host_ip: str | None, target: str) -> None:
    port = Published("tcp", ip_address(host_ip) if host_ip else None, 8080, ip_address(target), 80)
    served.call_sync(served.service.set_published, [port])
    served.call(served.service.apply_published)


def test_a_flush_does_not_open_the_gateway(world: Routed) -> None:
    inner = world.listen(world.pod, IPV4.pod, 80)
    served = with_gateway(world)
    until_sync(lambda: world.sh("nft list tables").count("flush-guard") == 2, "the guard")
    is_flushed, may_repair = threading.Event(), threading.Event()

    def flush() -> None:  # This blocks the node's event loop, so that the gap lasts.
        world.sh("nft flush ruleset")
        is_flushed.set()
        may_repair.wait(30)

    with ThreadPoolExecutor() as pool:
        pool.submit(served.call_sync, flush)
        assert is_flushed.wait(30)
        is_closed = world.is_closed(world.outside, IPV4.pod)
        may_repair.set()
    assert is_closed
    expose(served)
    until_sync(lambda: "flush-guard" not in world.sh("nft list tables"), "no guard")
    assert world.source_seen(inner, world.outside, IPV4.pod, 80)


@both_families
def test_only_expose_opens_a_way_in(world: Routed, at: Addresses) -> None:
    inner, outer = world.listen(world.pod, at.pod, 80), world.listen(world.outside, at.outside, 80)
    world.listen(world.other, at.other, 80)
    served = with_gateway(world)
    publish(served, None, at.pod)
    served.call_sync(served.service.set_ports, {"vethwepl1": Port()})

    def is_gateway_only() -> None:
        assert world.source_seen(outer, world.pod, at.outside, 80) == at.host
        assert world.source_seen(inner, world.outside, at.host, 8080) == at.outside
        assert world.source_seen(inner, world.other, at.host, 8080) == at.other
        assert world.is_closed(world.outside, at.pod)
        assert world.is_closed(world.other, at.pod)
        assert world.is_closed(world.pod, at.other)

    is_gateway_only()
    expose(served)
    served.call(served.service.addresses.allocate, "weave", RANGE, None)
    for client in (world.outside, world.other):
        assert world.source_seen(inner, client, at.pod, 80)
    assert world.connect(world.pod, at.other, 80)
    hide(served)
    is_gateway_only()
    served.stop()
    serve(world)  # without a state file
    assert world.is_closed(world.outside, at.pod)
    assert world.source_seen(outer, world.pod, at.outside, 80) == at.host


def test_pods_are_routable(world: Routed) -> None:
    world.listen(world.pod, IPV4.pod, 80)
    with_gateway(world, is_routable=True)
    assert world.connect(world.outside, IPV4.pod, 80)


def test_the_gateway_of_a_second_bridge_is_closed(world: Routed) -> None:
    world.sh("ip link add storage up type bridge; ip link set vethwepl1 master storage")
    world.listen(world.pod, IPV4.pod, 80)
    outer = world.listen(world.outside, OUTSIDE, 80)
    served = serve(world)
    served.call(served.service.addresses.allocate, "storage", RANGE, None)
    assert world.source_seen(outer, world.pod, OUTSIDE, 80) == HOST
    assert world.is_closed(world.outside, IPV4.pod)


@both_families
def test_a_port_is_translated_only_at_the_hosts_own_address(world: Routed, at: Addresses) -> None:
    inner = world.listen(world.pod, at.pod, 80)
    length = 24 if at is IPV4 else "64 nodad"
    world.sh(f"ip addr add {at.floating}/{length} dev eth0", world.outside)
    active = world.listen(world.outside, at.floating, 8080)
    publish(with_gateway(world), at.floating, at.pod)
    for client in (world.host, world.pod):
        assert world.source_seen(active, client, at.floating, 8080) == at.host
    world.sh(f"ip addr add {at.floating}/{length} dev eth0")
    # The kernel adds the local route of an IPv6 address in the background.
    until_sync(lambda: world.sh(f"ip route get {at.floating}").startswith("local"))
    assert world.source_seen(inner, world.host, at.floating, 8080)


@both_families
def test_a_packet_that_nat_skips_does_not_leave(world: Routed, at: Addresses) -> None:
    """A reset that belongs to no connection is invalid to conntrack."""
    family = Family.of(at.pod)
    world.listen(world.outside, at.outside, 80)
    counted = f"type filter hook prerouting priority -400; {family.nft} saddr {at.pod} counter"
    world.sh(f"nft 'table inet wire {{ chain in {{ {counted}; }}; }}'", world.outside)
    reset = bytes.fromhex("9c400050 00000001 00000000 50040000 00000000")

    def leaves() -> bool:
        with world.spaces.call(
            world.pod, lambda: socket.socket(family.af, socket.SOCK_RAW, socket.IPPROTO_TCP)
        ) as raw:
            assert world.connect(world.pod, at.outside, 80)  # so that all neighbours are known
            raw.sendto(reset, (at.outside, 0))
        assert world.connect(world.pod, at.outside, 80)
        return "packets 0 " not in world.sh("nft list table inet wire", world.outside)

    served = with_gateway(world)
    assert not leaves()
    expose(served)
    assert not leaves()
    expose(served, access=Access.ROUTED)
    until_sync(leaves)
