"""Tests of IPv6 packets on a host: what exposing opens, and what stays closed."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, IPv6Interface

import pytest

from tests.advertisement import advertise
from tests.host.exposing import filter_problems
from tests.netns.host.hosted import SILENCE_S, HostWithoutRouter, expose, hide, serve
from tests.waiting import until_sync
from weftnet.base.ip import Family
from weftnet.host.address_spec import Access
from weftnet.host.firewall.ports import Port, Published
from weftnet.host.firewall.ruleset import HostRules
from weftnet.host.needed_settings import warnings_of
from weftnet.lab.namespaces import Namespace
from weftnet.linux.packet_filter.conntrack import delete_address_flows
from weftnet.linux.settings.forwarding import enable_forwarding

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(120),
]

HOST, OUTSIDE = "2001:db8::1", "2001:db8::2"
GATEWAY, POD, FAR = "fd00:32::a20:1", "fd00:32::a20:a", "fd00:32::a28:a"
FORWARDING = "net/ipv6/conf/all/forwarding"


@pytest.fixture
def world() -> Iterator[HostWithoutRouter]:
    with HostWithoutRouter() as made:
        made.spaces.sysctl(made.host, {FORWARDING: 1, "net/bridge/bridge-nf-call-ip6tables": 0})
        # the kernel's own link-local addresses are tentative for a second
        for where, address in ((made.host, HOST), (made.outside, OUTSIDE)):
            made.sh(f"ip addr add {address}/64 dev eth0 nodad", where)
            made.sh(f"ip addr add fe80::{address[-1]}/64 dev eth0 nodad", where)
        made.sh("ip addr add fe80::7/64 dev weave nodad")
        made.sh(f"ip route add fd00:32::/56 via {HOST}", made.outside)
        yield made


def container(
    world: HostWithoutRouter, number: int, address: str, gateway: str = GATEWAY
) -> Namespace:
    made = world.container(number, f"{address}/108 nodad", f"fe80::c{number}/64 nodad")
    world.sh(f"ip route add default via {gateway} dev eth0", made)
    return made


@pytest.mark.parametrize("tool", ["", "ip6tables-nft", "ip6tables-legacy"])
def test_masquerade_in_both_directions(world: HostWithoutRouter, tool: str) -> None:
    pod, other = container(world, 1, POD), container(world, 2, FAR)
    inner, outer = world.listen(pod, POD, 80), world.listen(world.outside, OUTSIDE, 80)
    if tool:  # as Docker and ufw do
        world.sh(f"{tool} -P FORWARD DROP")
    served = serve(world)
    until_sync(lambda: "nf_call_ip6tables 1" in world.sh("ip -d link show weave"), "bridge set up")
    expose(served)
    assert world.source_seen(outer, pod, OUTSIDE, 80) == HOST
    assert world.source_seen(inner, world.outside, POD, 80) == GATEWAY
    assert world.source_seen(inner, other, POD, 80) == FAR
    expose(served, access=Access.ROUTED)
    assert world.source_seen(outer, pod, OUTSIDE, 80) == POD
    assert world.source_seen(inner, world.outside, POD, 80) == OUTSIDE
    hide(served)
    assert not world.connect(world.outside, POD, 80, SILENCE_S)
    assert world.source_seen(inner, other, POD, 80) == FAR


def test_local_containers_see_the_clients_address(world: HostWithoutRouter) -> None:
    pods = {each: container(world, number, each) for number, each in enumerate((POD, FAR))}
    servers = {each: world.listen(pod, each, 80) for each, pod in pods.items()}
    served = serve(world, fixed=HostRules(no_masq_local=True))
    expose(served)

    def seen() -> list[str | None]:
        return [world.source_seen(servers[each], world.outside, each, 80) for each in (POD, FAR)]

    assert seen() == [GATEWAY, GATEWAY]
    ports = {"vethwepl2": Port(addresses=(IPv6Interface(f"{FAR}/108"),))}
    served.call_sync(served.service.set_ports, ports)
    until_sync(lambda: seen() == [GATEWAY, OUTSIDE], "only the container of this host")


def test_published_ports(world: HostWithoutRouter) -> None:
    pod, other = container(world, 1, POD), container(world, 2, FAR)
    server = world.listen(pod, POD, 80)
    served = serve(world)
    expose(served)
    target = IPv6Address(POD)
    ports = [
        Published("tcp", None, 8080, target, 80),
        Published("tcp", IPv6Address(HOST), 8081, target, 80),
        Published("tcp", IPv4Address("192.0.2.1"), 8082, target, 80),
        Published("tcp", None, 8090, target, 79, count=2),
    ]
    served.call_sync(served.service.set_published, ports)
    served.call(served.service.apply_published)
    for port in (8080, 8081, 8091):
        assert world.source_seen(server, world.outside, HOST, port) == OUTSIDE
    assert world.source_seen(server, world.host, HOST, 8080) == HOST
    assert world.source_seen(server, other, HOST, 8080) == GATEWAY
    assert not world.connect(world.outside, HOST, 8082)
    # refused rather than lost, so that a client of "localhost" goes on to IPv4
    client = world.spaces.call(world.host, lambda: socket.socket(socket.AF_INET6))
    client.settimeout(20)
    with client, pytest.raises(ConnectionRefusedError):
        client.connect(("::1", 8080))
    assert world.spaces.call(world.host, lambda: delete_address_flows([POD])) == 5


@pytest.mark.parametrize("prefix", ["", "fd00:32::/56"])
def test_a_container_reaches_an_exposed_host_but_no_router(
    world: HostWithoutRouter, prefix: str
) -> None:
    pod = container(world, 1, POD, "fe80::7")
    link_local = "fe80::7%eth0"
    for where in (world.host, world.outside):
        for port in (80, 6783, 6784):
            world.listen(where, "::", port)

    def pings(address: str) -> bool:
        replies = world.sh(f"ping -c 2 -i 0.01 -W {SILENCE_S} -L {address} || true", pod)
        return "bytes from" in replies

    assert world.connect(pod, link_local, 6783)
    served = serve(world, prefix)
    assert not world.connect(pod, link_local, 80, SILENCE_S)
    assert not pings("ff02::1%eth0")
    assert not pings(f"-I fe80::c1%eth0 {HOST}")
    expose(served)
    assert world.connect(pod, link_local, 80)
    assert pings("ff02::1%eth0")
    assert pings(f"-I fe80::c1%eth0 {HOST}")
    targets = [link_local, *([GATEWAY, HOST, OUTSIDE] if prefix else [])]
    assert all(world.connect(pod, each, 80) for each in targets)
    assert not any(world.connect(pod, each, 6783, SILENCE_S) for each in targets)
    assert world.connect(world.outside, HOST, 6783)


def test_datagrams_do_not_get_to_the_router_in_disguise(world: HostWithoutRouter) -> None:
    """Each kind of datagram is followed by one to another port, which arrives."""
    pod = container(world, 1, POD)
    expose(serve(world))

    def opened(where: Namespace, port: int = 0) -> socket.socket:
        made = world.spaces.call(where, lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM))
        made.bind(("::", port))
        made.settimeout(20)
        return made

    padding = bytes([0, 0, 1, 4, 0, 0, 0, 0])
    for where, address in ((world.host, GATEWAY), (world.outside, OUTSIDE)):
        with opened(where, 6783) as router, opened(where, 7000) as other, opened(pod) as sender:
            for header in (None, socket.IPV6_DSTOPTS, socket.IPV6_HOPOPTS):
                options = [] if header is None else [(socket.IPPROTO_IPV6, header, padding)]
                for data in (b"x", bytes(4000)):
                    for port in (6783, 7000):
                        sender.sendmsg([data], options, 0, (address, port))
                    assert other.recv(5000) == data
            router.setblocking(False)
            with pytest.raises(BlockingIOError):
                router.recv(5000)


def test_containers_work_under_port_security(world: HostWithoutRouter) -> None:
    """The kernel's own neighbour discovery passes, and an address that is added does not."""
    pods = {
        POD: world.container(1, f"{POD}/108 nodad"),
        FAR: world.container(2, f"{FAR}/108 nodad"),
    }
    ports = {
        f"vethwepl{number}": Port(
            world.sh("ip -br link show eth0", pod).split()[2], (IPv6Interface(f"{each}/108"),)
        )
        for number, (each, pod) in enumerate(pods.items(), 1)
    }
    served = serve(world, fixed=HostRules(port_security=True))
    served.call(served.service.apply_ports, ports)
    expose(served)
    world.listen(pods[FAR], "::", 80)
    assert world.connect(pods[POD], FAR, 80)
    assert world.connect(world.host, FAR, 80)
    world.sh("ip addr add fd00:32::a20:99/108 dev eth0 nodad", pods[FAR])
    assert not world.connect(pods[POD], "fd00:32::a20:99", 80, SILENCE_S)


def test_who_receives_a_group(world: HostWithoutRouter) -> None:
    """Its subnet does, or with link scope everybody; hairpin mode does not return it."""
    addresses = ["fd00:32::a20:101/120", "fd00:32::a20:102/120", "fd00:32::a20:201/120"]
    sender, near, far = (world.container(n, f"{each} nodad") for n, each in enumerate(addresses))
    world.sh("ip addr add fe80::c/64 dev eth0 nodad", sender)
    world.sh("bridge link set dev vethwepl0 hairpin on")
    served = serve(world)
    ports = {f"vethwepl{n}": Port("", (IPv6Interface(each),)) for n, each in enumerate(addresses)}
    served.call(served.service.apply_ports, ports)
    groups = ("ff05::7", "ff02::7", "ff12::7")

    def member() -> socket.socket:
        made, index = (
            socket.socket(socket.AF_INET6, socket.SOCK_DGRAM),
            socket.if_nametoindex("eth0"),
        )
        made.bind(("::", 5000))
        made.settimeout(20)
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, index)
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        for group in groups:
            request = IPv6Address(group).packed + index.to_bytes(4, sys.byteorder)
            made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, request)
        return made

    for each in (sender, near, far):
        until_sync(lambda: "ff00::/8" in world.sh("ip -6 route show table local", each), "up")  # noqa: B023
    with (
        world.spaces.call(sender, member) as mouth,
        world.spaces.call(near, member) as same,
        world.spaces.call(far, member) as other,
    ):
        for group in groups:
            mouth.sendto(group.encode(), (group, 5000))
        assert [same.recv(99).decode() for _ in groups] == list(groups)
        assert [other.recv(99).decode() for _ in groups[1:]] == list(groups[1:])
        same.sendto(b"reply", (groups[0], 5000))
        assert mouth.recv(99) == b"reply"
    checks = served.service.view().counters["reconciles"]
    world.sh("nft add table ip x")  # makes the node check its tables
    until_sync(lambda: served.service.view().counters["reconciles"] > checks, "checked")
    served.call(served.service.apply_ports, ports)  # waits for the check
    assert served.service.view().counters["restored"] == 0


def test_a_reverse_path_filter_is_reported_until_the_host_is_exposed(
    world: HostWithoutRouter,
) -> None:
    pod, other = container(world, 1, POD), container(world, 2, FAR)
    world.listen(pod, POD, 80)
    served = serve(world)
    served.call(served.service.apply_ports, {"vethwepl1": Port("", (IPv6Interface(POD),))})
    until_sync(lambda: "nf_call_ip6tables 1" in world.sh("ip -d link show weave"), "bridge set up")
    world.sh(
        "nft 'add table inet x; add chain inet x p { type filter hook prerouting priority 10; };"
        " add rule inet x p meta nfproto ipv6 fib saddr . mark . iif oif missing drop'"
    )
    until_sync(lambda: "expose --outbound-only" in str(filter_problems(served.service)), "reported")
    assert not world.connect(other, POD, 80, SILENCE_S)
    expose(served)
    assert world.connect(other, POD, 80)
    world.sh("nft add chain inet x y")  # any change makes the node check
    until_sync(lambda: not filter_problems(served.service), "no longer reported")


@pytest.mark.parametrize("by", ["kube-init", "the remedy", "sysctl alone"])
def test_a_host_that_starts_to_forward_keeps_its_advertised_route(
    world: HostWithoutRouter, by: str
) -> None:
    world.spaces.sysctl(world.host, {FORWARDING: 0, "net/ipv6/conf/weave/accept_ra": 1})
    world.sh("ip link add docker0 type bridge; ip link set docker0 up")

    def has_route() -> bool:
        return "dev eth0 proto ra" in world.sh("ip -6 route show default")

    def receives() -> bool:
        world.spaces.call(world.outside, lambda: advertise("eth0"))
        return has_route()

    until_sync(receives, "a route by advertisement")
    if by == "kube-init":
        world.spaces.call(world.host, lambda: enable_forwarding(Family.IPV6, "weave"))
    elif by == "the remedy":
        warning = world.spaces.call(world.host, lambda: warnings_of("weave", [Family.IPV6]))[0]
        world.sh(warning.remedy.split("'")[1])
    else:
        world.spaces.sysctl(world.host, {FORWARDING: 1})
        assert not has_route()
        return
    assert has_route()
    settings = "all/forwarding eth0/accept_ra weave/accept_ra docker0/accept_ra"
    assert world.sh(f"cd /proc/sys/net/ipv6/conf; cat {settings}").split() == ["1", "2", "1", "1"]
    world.sh("ip -6 route flush default")
    until_sync(receives, "it still listens to its router")
