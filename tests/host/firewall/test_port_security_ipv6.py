"""Tests of port security on a real bridge, with IPv6 frames that a container crafts itself."""

from __future__ import annotations

import struct
from dataclasses import replace
from ipaddress import IPv4Interface, IPv6Address, IPv6Interface

import anyio

from tests.host.firewall.tables import bridge_table, comments_of, listed_comments
from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from tests.policy.wire import RealPodBridge
from weftnet.host.firewall import drops
from weftnet.host.firewall.ports import Port
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter import nft

OWN, OTHER, ADDED = "fd00:32::a20:1", "fd00:32::a20:2", "fd00:32::a20:99"
LINK_LOCAL, OTHER_LINK_LOCAL = "fe80::200:ff:fe00:101", "fe80::800:ff:fe00:102"
MAC, OTHER_MAC = bytes.fromhex("000000000101"), bytes.fromhex("0a0000000102")
PORTS = {
    "pod": Port(MAC.hex(":"), (IPv4Interface("10.32.0.1/12"), IPv6Interface(f"{OWN}/108"))),
    "other": Port(OTHER_MAC.hex(":"), (IPv6Interface(f"{OTHER}/108"),)),
}
NO_SNOOPING = "ip link set weave type bridge mcast_snooping 0"
HOP_BY_HOP, UDP, ROUTING, FRAGMENT, ICMP, OPTIONS = 0, 17, 43, 44, 58, 60

#: The number of a header, and the bytes from there on.
Content = tuple[int, bytes]

DATAGRAM = (UDP, struct.pack("!HHHH", 7, 7, 16, 1) + bytes(8))


def icmp(kind: int, body: bytes = b"") -> Content:
    return ICMP, bytes([kind]) + bytes(7) + body


def option(kind: int, mac: bytes) -> bytes:
    return bytes([kind, 1]) + mac


def solicitation(options: bytes = option(1, MAC)) -> Content:
    return icmp(135, IPv6Address(OTHER).packed + options)


def advertisement(target: str, options: bytes = option(2, MAC)) -> Content:
    return icmp(136, IPv6Address(target).packed + options)


def behind(header: int, content: Content) -> Content:
    """Put an extension header of eight bytes before the content."""
    return header, bytes([content[0]]) + bytes(7) + content[1]


def fragment(content: Content, offset: int = 0, *, more: bool = True) -> Content:
    return FRAGMENT, struct.pack("!BxHI", content[0], offset | more, 7) + content[1]


def frame(source: str, content: Content, tags: str = "") -> bytes:
    head = struct.pack("!IHBB", 6 << 28, len(content[1]), content[0], 255)
    ends = IPv6Address(source).packed + IPv6Address("ff02::1").packed
    return bytes.fromhex(f"333300000001 {MAC.hex()} {tags} 86dd") + head + ends + content[1]


ROUTER = icmp(134, bytes(8))
ALLOWED = {
    "own address": (OWN, DATAGRAM),
    "own link-local address": (LINK_LOCAL, DATAGRAM),
    "echo": (OWN, icmp(128)),
    "extension headers": (OWN, behind(OPTIONS, behind(ROUTING, DATAGRAM))),
    "first fragment": (OWN, fragment(DATAGRAM)),
    "first fragment of an echo": (OWN, fragment(icmp(128))),
    "later fragment that looks like discovery": (OWN, fragment(ROUTER, 8)),
    "later fragment behind options": (OWN, fragment((OPTIONS, bytes(8)), 16)),
    "solicitation": (OWN, solicitation()),
    "solicitation without option": (LINK_LOCAL, solicitation(b"")),
    "duplicate detection": ("::", solicitation(option(14, b"nonce!"))),
    "router solicitation": ("::", icmp(133)),
    "MLD": (LINK_LOCAL, behind(HOP_BY_HOP, icmp(143))),
    "MLD without an address": ("::", behind(HOP_BY_HOP, icmp(143))),
    "advertisement": (OWN, advertisement(OWN)),
    "advertisement of the link-local address": (OWN, advertisement(LINK_LOCAL, b"")),
}
REFUSED = {
    "another's address": (OTHER, DATAGRAM),
    "another's link-local address": (OTHER_LINK_LOCAL, DATAGRAM),
    "added address": (ADDED, DATAGRAM),
    "added link-local address": ("fe80::1", DATAGRAM),
    "no address": ("::", DATAGRAM),
    "echo without an address": ("::", icmp(128)),
    "another's address with extension headers": (OTHER, behind(OPTIONS, DATAGRAM)),
    "another's address in a first fragment": (OTHER, fragment(DATAGRAM)),
    "another's address in a later fragment": (OTHER, fragment(DATAGRAM, 8)),
    "no address in a fragment that looks like MLD": ("::", fragment(icmp(143), 8)),
    "solicitation from another's address": (OTHER, solicitation()),
    "solicitation with another's MAC": (OWN, solicitation(option(1, OTHER_MAC))),
    "router solicitation with another's MAC": (OWN, icmp(133, option(1, OTHER_MAC))),
    "advertisement of another's address": (OWN, advertisement(OTHER)),
    "the same without option": (OWN, advertisement(OTHER, b"")),
    "the same with a nonce": (OWN, advertisement(OTHER, option(14, b"nonce!"))),
    "the same without an address": ("::", advertisement(OTHER)),
    "the same behind options": (OWN, behind(OPTIONS, advertisement(OTHER))),
    "the same in an atomic fragment": (OWN, fragment(advertisement(OTHER), more=False)),
    "advertisement of another's link-local address": (OWN, advertisement(OTHER_LINK_LOCAL)),
    "advertisement with another's MAC": (OWN, advertisement(OWN, option(2, OTHER_MAC))),
    "the same in a second option": (OWN, advertisement(OWN, option(2, MAC) + option(2, OTHER_MAC))),
    "own advertisement in a fragment": (OWN, fragment(advertisement(OWN))),
    "router advertisement": (LINK_LOCAL, ROUTER),
    "router advertisement as long as a neighbour's": (LINK_LOCAL, icmp(134, bytes(16))),
    "router advertisement behind headers": (
        LINK_LOCAL,
        behind(HOP_BY_HOP, behind(OPTIONS, ROUTER)),
    ),
    "router advertisement in a fragment": (LINK_LOCAL, fragment(ROUTER)),
    "first fragment without its transport header": (OWN, fragment(behind(OPTIONS, (ICMP, b"")))),
    "first fragment that ends among its headers": (OWN, fragment(behind(OPTIONS, (OPTIONS, b"")))),
    "redirect": (LINK_LOCAL, icmp(137, IPv6Address(OWN).packed + IPv6Address(OTHER).packed)),
}
CASES = ALLOWED | REFUSED


def passing(wire: RealPodBridge, tags: str = "") -> set[str]:
    """Return the names of the cases whose frames reach another port."""
    frames = {name: frame(*case, tags) for name, case in CASES.items()}
    assert len(set(frames.values())) == len(frames)
    arrived = wire.exchange(("pod", each) for each in frames.values())["other"]
    return {name for name, case in CASES.items() if frame(*case) in arrived}


def apply(rules: HostRules) -> None:
    async def run() -> None:
        table = bridge_table(rules)
        await nft.transact(table.replace())
        assert listed_comments(await nft.list_table("bridge", "weave")) == comments_of(table)

    anyio.run(run)


@in_new_netns
def test_a_container_sends_and_advertises_only_its_own_addresses() -> None:
    with RealPodBridge(PORTS) as wire:
        sh(NO_SNOOPING)
        apply(HostRules(ports=PORTS, has_prefix=True))
        assert passing(wire) == passing(wire, "81000000") == set(CASES)
        apply(HostRules(ports=PORTS, has_prefix=True, port_security=True))
        # as from a container that runs its own network manager, with a random link-local address
        sent = frame("fe80::1234", icmp(133, bytes(4) + b"\1\1" + MAC))
        groups = (IPv6Address(each).packed for each in ("ff02::2", "ff02::16", "ff02::1:2"))
        assert not wire.exchange(("pod", sent[:38] + each + sent[54:]) for each in groups)["other"]
        assert not drops.read("weave", {"pod": "pod"}).port_security
        assert passing(wire) == set(ALLOWED)
        assert drops.read("weave", {"pod": "pod"}).port_security == {"pod": len(REFUSED)}
        assert passing(wire, "81000000") == set(ALLOWED)
        assert not passing(wire, "88a80000 81000000")


@in_new_netns
def test_ipv6_is_free_only_where_no_container_is_given_any() -> None:
    rules = HostRules(ports={"pod": Port(MAC.hex(":"))}, port_security=True)
    with RealPodBridge(PORTS) as wire:
        sh(NO_SNOOPING)
        apply(replace(rules, ports={}, has_prefix=True))
        apply(rules)
        assert passing(wire) == set(CASES)
        for changed in (
            replace(rules, has_prefix=True),
            replace(rules, ports=PORTS | {**rules.ports}),
        ):
            apply(changed)
            assert passing(wire) == {name for name in ALLOWED if ALLOWED[name][0] != OWN}
