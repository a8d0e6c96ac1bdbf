"""Tests of isolated networks in a real kernel: who gets each frame, and what the host routes."""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack
from functools import partial
from ipaddress import IPv4Interface, ip_address
from itertools import count, product

import pytest

from tests.netns.host.hosted import HOST, OUTSIDE, PATIENCE_S, expose, hide
from tests.netns.host.isolated import (
    BROADCAST,
    CONTAINERS,
    FIXED6,
    PLAN,
    UNKNOWN,
    ExposedHosts,
    address,
    arp,
    icmpv6,
    ipv4,
    ipv6,
    mac,
    mapped,
)
from tests.netns.support import netns
from weftnet.base.ip import Family
from weftnet.host.firewall.ports import Port, Published
from weftnet.linux.devices import PORT
from weftnet.linux.packet_filter import nft

pytestmark = [*netns(120), pytest.mark.xdist_group("isolation")]

PORTS = count(2000)
LAN = {str: (HOST, OUTSIDE), mapped: ("2001:db8::1", "2001:db8::2")}
both_families = pytest.mark.parametrize("form", [str, mapped], ids=["ipv4", "ipv6"])


@pytest.fixture(scope="module")
def hosts():
    with ExitStack() as held:
        yield ExposedHosts(held)


@pytest.fixture(params=[1, 0], ids=["br_netfilter", "plain"])
def either(hosts, request, monkeypatch):
    """Return the hosts, whose bridged packets pass the chains of ip and ip6, or do not."""

    def switch(on):
        for world in hosts.worlds:
            world.sh(f"ip link set weave type bridge nf_call_iptables {on} nf_call_ip6tables {on}")
            names = (f"net/bridge/bridge-nf-call-{each}tables" for each in ("ip", "ip6"))
            world.spaces.sysctl(world.host, dict.fromkeys(names, on))

    monkeypatch.setattr("weftnet.host.bridge.repair", lambda *_: [])
    switch(request.param)
    yield hosts
    switch(1)


def on(network):
    found = {name for name in CONTAINERS if name.startswith(network)}
    return found if network in ("vault", "home", "lone") else found | {"several"}


def exchange(hosts, client, server, to, *, port=0, wait_s=5.0):
    """Send a datagram and its reply; return the source that the server saw, or None."""
    family = Family.of(to).af
    with (
        hosts.socket(client, family, socket.SOCK_DGRAM) as near,
        hosts.socket(server, family, socket.SOCK_DGRAM) as far,
    ):
        far.bind(("", port) if port else (to, port := next(PORTS)))
        far.settimeout(wait_s)
        near.settimeout(5)
        near.connect((to, port))
        near.send(b"request")
        try:
            _, source = far.recvfrom(16)
        except TimeoutError:
            return None
        far.sendto(b"reply", source)
        assert near.recv(16) == b"reply"
        return source[0]


def is_closed(*arguments, **options):
    return exchange(*arguments, **options, wait_s=0.05) is None


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def frames(sender):
    """Yield builders of frames with the sender's own, others' and special addresses."""
    numbers = {address(sender), "10.40.1.11", "10.40.1.13", "10.40.3.11", "10.32.0.11"}
    if sender in ("home3", "weave3"):
        numbers |= {"172.20.0.11", "192.168.77.11"}
    for ends in product(
        (*numbers, "10.40.1.1", "0.0.0.0", "198.51.100.1"),
        (*numbers, "10.40.1.255", "10.47.255.255", "255.255.255.255", "224.0.0.1", "198.51.100.2"),
    ):
        yield from (partial(build, *ends) for build in (ipv4, arp))
    own = list(map(mapped, numbers))
    for ends in product((*own, "::", "fe80::1"), (*own, "fe80::2", "ff02::1", "ff02::1:ff28:10b")):
        yield partial(ipv6, *ends)
        for kind in (130, 131, 135, 136):
            yield partial(icmpv6, kind, mapped("10.40.1.11"), *ends)
    yield lambda mark: b"\x88\xb6" + mark


@pytest.mark.parametrize(
    "sender", ["front2", "back3", "home3", "weave3", "weave-foreign", "weave-unmanaged"]
)
def test_no_frame_leaves_the_network_of_its_sender(either, sender):
    allowed, reached = on(sender[:4]) - {sender}, set()
    for host, name, form in product(("host0", "host1"), ("front1", "front3", "weave1"), LAN):
        assert exchange(either, host, name, form(address(name)))  # so that it routes without delay
    tag = b"\x81\x00\x00\x00"
    ways = [(BROADCAST, tag * n) for n in range(3)]
    ways += [(to, b"") for to in (UNKNOWN, *map(mac, ("front1", "weave1", "host0", "host1")))]
    for build, (to, tags) in product(frames(sender), ways):
        found = either.receivers(sender, to, lambda mark, t=tags, b=build: t + b(mark))
        assert found <= allowed, (build, to, tags)
        reached |= found
    assert reached == allowed
    for name in either.spaces:  # neighbours have believed some of it
        either.sh(name, "ip neigh flush all")


def test_a_network_works_as_a_bridge(either):
    extra = "10.40.1.99"
    for build in (
        *(partial(ipv4, extra, to) for to in ("224.0.0.18", "10.40.1.255", "255.255.255.255")),
        partial(arp, extra, extra),
        partial(arp, "0.0.0.0", extra),
        partial(ipv6, mapped(extra), "ff05::1"),
        partial(icmpv6, 135, mapped(extra), "::", "ff02::1:ff28:163"),
        partial(icmpv6, 135, mapped(extra), "fe80::1", "ff02::1:ff28:163"),
        partial(icmpv6, 136, mapped(extra), mapped(extra), "ff02::1"),
        # to and from a member that routes
        partial(ipv4, extra, "198.51.100.1"),
        partial(ipv4, "198.51.100.1", extra),
    ):
        assert either.receivers("front1", BROADCAST, build) == on("front") - {"front1"}, build


@both_families
def test_members_reach_each_other(either, form):
    for client, server in (
        ("front1", "front2"),
        ("front1", "front3"),
        ("vault1", "vault2"),
        ("home1", "home3"),
        ("lone1", "lone2"),
        ("weave3", "weave-foreign"),
        ("weave-unmanaged", "several"),
    ):
        assert exchange(either, client, server, form(address(server))) == form(address(client))
    for client, server, to in (
        ("front1", "several", "10.40.1.15"),
        ("back1", "several", "10.40.2.15"),
        ("front1", "host0", "10.40.1.1"),
        ("front3", "host1", "10.40.1.1"),
        ("vault1", "host0", "10.40.3.250"),
        ("host0", "front3", "10.40.1.13"),
        ("host0", "weave-foreign", "10.40.1.77"),
        ("host1", "weave-foreign", "10.40.1.77"),
    ):
        assert exchange(either, client, server, form(to)), (client, server)
    assert is_closed(either, "back1", "host0", form("10.40.1.250"))


@both_families
def test_a_custom_subnet_has_outbound_access_and_published_ports(either, form):
    (host, outside), served = LAN[form], either.served[0]
    for name in ("home1", "lone1"):
        assert exchange(either, name, "outside", outside) == host
        port = next(PORTS)
        published = Published("udp", None, port, ip_address(form(address(name))), port)
        served.call_sync(served.service.set_published, [published], name)
        served.call(served.service.apply_published)
        either.sh("host0", "ip neigh flush all")
        assert exchange(either, "outside", name, host, port=port) == outside
    assert is_closed(either, "home1", "lone1", form(address("lone1")))


def test_any_address_of_a_custom_ipv6_subnet_is_a_members(hosts):
    assert exchange(hosts, "home1", "home3", FIXED6)
    solicitation = partial(icmpv6, 135, FIXED6, "fe80::1", "ff02::1:ff00:53")
    found = hosts.receivers(hosts.tap("host1", "weave"), BROADCAST, solicitation, mac("host1"))
    assert "home3" in found
    hosts.sh("host1", "ip neigh flush all")
    assert exchange(hosts, "host1", "home3", FIXED6)
    false = b"\x02\x55" * 3
    for sender, expected in (("back3", 0), ("weave3", 0), ("home1", 1)):
        message = icmpv6(136, FIXED6, mapped(address(sender)), "ff02::1", b"\x02\x01" + false)
        hosts.taps[sender].send(BROADCAST + mac(sender) + message)
        assert hosts.sh("host1", "ip neigh").count(false.hex(":")) == expected
    for name in hosts.spaces:
        hosts.sh(name, "ip neigh flush all")


def test_a_host_without_a_custom_subnet_keeps_it_for_its_lan(hosts):
    from_lan = partial(ipv4, "192.168.77.5", address("weave3"))
    tap = hosts.tap("host1", "weave")
    assert hosts.receivers(tap, mac("weave3"), from_lan, mac("host1")) >= {"weave3"}
    forged = partial(ipv4, "192.168.77.5", address("lone1"))
    assert "lone1" not in hosts.receivers(tap, mac("lone1"), forged, mac("host1"))
    broadcast = partial(ipv4, address("lone1"), "255.255.255.255")
    assert hosts.receivers("lone1", BROADCAST, broadcast) == {"lone2"}


def test_a_port_on_several_networks_does_not_join_them(hosts):
    for sender in ("weave1", "back1"):
        assert not hosts.receivers(
            sender, mac("several"), partial(ipv4, address(sender), "10.40.1.15")
        )


def test_frames_of_hosts_that_do_not_enforce_the_network(hosts):
    wire = hosts.tap("host1", PORT)

    def receivers(source, to):
        return hosts.receivers(wire, BROADCAST, partial(arp, source, to), b"\x02\x77" * 3)

    assert receivers("10.40.1.50", "10.40.1.98") == {"front1", "front2"}
    for source in ("10.40.1.130", "10.40.1.1", "10.32.0.50"):  # foreign, anycast, default
        assert not receivers(source, "10.40.1.98")
    # an old node's container on the default network
    assert receivers("10.40.1.130", "10.32.0.98") == on("weave") - {"weave3", "several"}


def test_a_members_mac_address_cannot_be_taken(hosts):
    within = partial(ipv4, address("front2"), address("front1"))
    for thief, to in product(("weave1", "weave3"), (BROADCAST, bytes.fromhex("0180c200000e"))):
        hosts.receivers(thief, to, partial(ipv4, address(thief), "224.0.0.1"), mac("front1"))
        assert hosts.receivers("front2", mac("front1"), within) == {"front1"}
    from_afar = partial(ipv4, address("front3"), address("front1"))
    assert "weave3" not in hosts.receivers("front3", mac("front1"), from_afar)
    hosts.receivers("front1", BROADCAST, partial(ipv4, address("front1"), "224.0.0.1"))


def test_link_local_frames_do_not_reach_the_host_past_the_bridge(hosts):
    server = hosts.socket("host0", socket.AF_INET, socket.SOCK_RAW, 253)
    server.settimeout(5)
    for to in (bytes.fromhex("0180c200000e"), mac("host0")):
        hosts.taps["weave1"].send(to + mac("weave1") + ipv4(address("weave1"), HOST, to))
    assert server.recv(99).endswith(mac("host0"))


def test_only_members_change_the_hosts_neighbour_cache(hosts):
    victim, false = address("front1"), b"\x02\x55" * 3

    def poisoned_by(sender):
        hosts.sh("host0", "ip neigh flush all")
        assert all(exchange(hosts, "host0", "front1", form(victim)) for form in LAN)
        for tags in (b"", b"\x81\x00\x00\x00" * 2):
            head = mac("host0") + mac(sender) + tags
            hosts.taps[sender].send(head + arp(victim, "10.40.1.250", b"", false))
            for source in (mapped(address(sender)), mapped(victim), "fe80::1"):
                message = icmpv6(136, mapped(victim), source, "ff02::1", b"\x02\x01" + false)
                hosts.taps[sender].send(head + message)
        return hosts.sh("host0", "ip neigh").count(false.hex(":"))

    assert poisoned_by("front2") == 2
    assert not any(map(poisoned_by, ("weave3", "weave-foreign", "back1")))


@both_families
def test_the_host_forwards_only_outbound_traffic(either, form):
    host, outside = LAN[form]
    assert exchange(either, "front1", "outside", outside) == host
    assert exchange(either, "outside", "weave1", form(address("weave1")))
    assert is_closed(either, "vault1", "outside", outside)
    for name in ("front1", "front3", "vault1"):
        assert is_closed(either, "outside", name, form(address(name)))


@both_families
def test_a_forged_source_takes_no_data_out_of_an_internal_network(either, form):
    outside, build = LAN[form][1], ipv4 if form is str else partial(ipv6, protocol=253)
    either.sh("host0", "sysctl net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.weave.rp_filter=0")
    with either.socket("host0", Family.of(outside).af, socket.SOCK_RAW, 253) as server:
        server.settimeout(5)
        for to in (mac("host0"), BROADCAST):
            for sender, own in (("vault1", "10.40.3.250"), ("back1", "10.40.2.250")):
                either.taps[sender].send(to + mac(sender) + build(outside, form(own), mac(sender)))
            assert server.recv(99).endswith(mac("back1"))


def test_a_bridge_that_its_runtime_isolates(hosts):
    """The uplink stands for that bridge."""
    chain, leaves = "stage-2", "iifname podman1 oifname != podman1"
    calls = f"chain f {{ type filter hook forward priority 0; {leaves} jump {chain}; }}"
    hosts.sh(
        "host0", f"nft 'table ip runtime {{ chain {chain} {{ oifname eth0 drop; }}; {calls}; }}'"
    )
    wait_until(lambda: is_closed(hosts, "front1", "outside", OUTSIDE))
    assert is_closed(hosts, "front1", "outside", LAN[mapped][1])
    assert exchange(hosts, "weave1", "outside", OUTSIDE)
    expose(hosts.served[0], "10.40.2.200/24")
    assert exchange(hosts, "outside", "back1", address("back1"))
    hide(hosts.served[0], "10.40.2.200/24")
    hosts.sh("host0", "nft delete table ip runtime")
    wait_until(lambda: not is_closed(hosts, "front1", "outside", OUTSIDE))


@both_families
def test_published_ports(either, form):
    (host, outside), served = LAN[form], either.served[0]
    ports = {name: next(PORTS) for name in ("front1", "weave1", "vault1")}
    for name, port in ports.items():
        published = Published("udp", None, port, ip_address(form(address(name))), port)
        served.call_sync(served.service.set_published, [published], name)
    served.call(served.service.apply_published)
    for server in ("front1", "weave1"):
        assert exchange(either, "outside", server, host, port=ports[server]) == outside
        for client in ("front1", "front2", "back1", "weave1", "host0"):
            assert exchange(either, client, server, host, port=ports[server]), (client, server)
        assert is_closed(either, "vault1", server, host, port=ports[server])
    for client in ("outside", "front1"):
        assert is_closed(either, client, "vault1", host, port=ports["vault1"])


def test_an_exposed_address_opens_a_network_unless_it_is_internal(hosts):
    given = ("10.40.2.200/24", "10.40.3.200/24")
    expose(hosts.served[0], *given)
    for form in LAN:
        assert exchange(hosts, "outside", "back3", form(address("back3"))) == form("10.40.2.200")
        assert is_closed(hosts, "outside", "vault1", form(address("vault1")))
        assert is_closed(hosts, "front1", "back1", form(address("back1")))
    hide(hosts.served[0], *given)
    assert is_closed(hosts, "outside", "back3", address("back3"))


def test_members_are_not_routed_to_an_exposed_subnet_outside_of_the_range(hosts):
    hosts.sh("weave1", "ip addr add 198.18.0.2/24 dev eth0")
    expose(hosts.served[0], "198.18.0.1/24")
    assert exchange(hosts, "host0", "weave1", "198.18.0.2")
    assert all(is_closed(hosts, name, "weave1", "198.18.0.2") for name in ("front1", "vault1"))
    hide(hosts.served[0], "198.18.0.1/24")
    hosts.sh("weave1", "ip addr del 198.18.0.2/24 dev eth0")


def test_a_change_ends_remembered_verdicts_at_once(hosts):
    served, within = hosts.served[0], partial(ipv4, address("front1"), address("front2"))
    for port in ("vethwepl0", "vethwepl1"):
        assert hosts.receivers("front1", mac("front2"), within) == {"front2"}
        served.call(served.service.apply_ports, hosts.ports[0] | {port: Port()})
        assert not hosts.receivers("front1", mac("front2"), within)
        served.call(served.service.apply_ports, hosts.ports[0])


def test_members_come_and_go_without_nft_and_are_restored(hosts, monkeypatch):
    served = hosts.served[0]
    port = Port("02:00:00:00:01:01", PLAN.addresses(IPv4Interface("10.40.1.60/24")))
    listing = partial(hosts.sh, "host0", "nft list set bridge weave closed-ports")
    restored = served.service.view().counters["restored"]

    async def admit():
        async with served.service.admitting("vethweplnew", port):
            assert "vethweplnew" in listing()
        await served.service.require_rules(up_to_date=True)

    with monkeypatch.context() as patch:
        patch.delattr(nft, "transact")
        served.call(admit)
    assert "vethweplnew" not in listing()
    assert served.service.view().counters["restored"] == restored
    hosts.sh("host0", "nft delete element bridge weave closed-ports { vethwepl0 }")
    wait_until(lambda: served.service.view().counters["restored"] > restored)
    assert "vethwepl0" in listing()
