"""Tests that pods cannot bypass a policy by IPv6, in a real kernel with port security off."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgspec
import pytest

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from tests.policy.chance import both, mapped
from tests.policy.kernel import DUAL, V4, V6, attached, install, station
from tests.policy.wire import (
    HOST_MAC,
    ICMPV6,
    IPV6,
    Probe,
    RealPodBridge,
    ident_of,
    packet,
    packet6,
)
from tests.policy.world import ClusterFromYaml, cluster_policy, policy
from weftnet.base.ip import Family
from weftnet.linux.packet_filter.packet_log import NflogSocket, decode_packets
from weftnet.linux.packet_filter.tables import transaction
from weftnet.policy.kernel.chains import LOG_GROUP
from weftnet.policy.kernel.layout import Tables
from weftnet.policy.knowledge.api_cache import ApiChanges
from weftnet.policy.rounds import HostState, Rounds
from weftnet.policy.rules.model import Pod
from weftnet.policy.rules.modes import Modes
from weftnet.policy.rules.objects import KnownPod

PODS = [Pod("x", f"p{at}", {"pod": f"p{at}"}, (), both(f"10.32.0.{at + 1}")) for at in range(3)]
STATIONS = [station(each, each.addresses[1]) for each in PODS]
P0, P1, P2 = (each.address for each in STATIONS)
BRIDGE, ADDED, LINK_LOCAL = mapped("10.32.255.254"), mapped("10.32.7.7"), "fe80::1"
HOST, EVERYBODY = -1, -2
HOP_BY_HOP, UDP, ROUTING, FRAGMENT, OPTIONS = 0, 17, 43, 44, 60


def selecting(name: str) -> str:
    return f"podSelector: {{matchLabels: {{pod: {name}}}}}"


def admin(subject: str, rules: str) -> str:
    return cluster_policy(
        f"subject: {{pods: {{{selecting(subject)}, namespaceSelector: {{}}}}}}\n{rules}"
    )


ALL_PODS = "[{namespaces: {}}]"
PORT_80 = "protocols: [{udp: {destinationPort: {number: 80}}}]"
ISOLATED = policy(f"{selecting('p0')}\npolicyTypes: [Ingress, Egress]")
OPEN = policy(f"{selecting('p0')}\ningress: [{{}}]\negress: [{{}}]")
#: These let unknown addresses and other ports pass.
NOT_TO_PODS = admin("p1", f"egress: [{{action: Deny, to: {ALL_PODS}, {PORT_80}}}]")
NOT_FROM_PODS = admin("p0", f"ingress: [{{action: Deny, from: {ALL_PODS}, {PORT_80}}}]")


def tables(
    text: str,
    *families: tuple[Family, ...],
    filtered: tuple[Family, ...] = DUAL,
    audit: bool = False,
) -> Tables:
    """Return the rules for the pods p0, p1 and p2, which have these families, or both."""
    pods = {}
    for pod, wanted in zip(PODS, (*families, DUAL, DUAL, DUAL), strict=False):
        addresses = tuple(each for each in pod.addresses if Family.of(each) in wanted)
        pods[pod.key] = msgspec.structs.replace(pod, addresses=addresses)
    policies = {str(each): each for each in ClusterFromYaml(text).read.policies}
    api = ApiChanges({key: KnownPod(pod) for key, pod in pods.items()}, {"x": {}}, policies)
    return Rounds(Modes(audit=audit)).run(api, {}, HostState(attached(pods), filtered=filtered))


def udp(port: int, length: int = 8) -> bytes:
    return struct.pack(">HHHH", 20_000, port, 8 + length, 1) + bytes(length)


def extension(following: int, units: int = 0) -> bytes:
    """Return an extension header with only padding, or without segments."""
    return bytes([following, units]) + bytes(6 + 8 * units)


def fragments(following: int, body: bytes, cut: int, number: int = 1) -> list[bytes]:
    """Return a body as two fragments, or as an atomic one if ``cut`` is 0."""
    parts = [(1, body[:cut]), (cut, body[cut:])] if cut else [(0, body)]
    return [struct.pack(">BxHI", following, field, number) + part for field, part in parts]


class PodTraffic:
    """Packets from one pod to another, to the HOST or to EVERYBODY."""

    def __init__(self, wire: RealPodBridge) -> None:
        self.wire = wire
        self._ident = 0

    def passes(
        self,
        direction: tuple[int, int],
        source: str,
        target: str,
        protocol: int = UDP,
        *bodies: bytes,
        hops: int = 64,
    ) -> bool:
        """Return whether any packet arrives; of those to EVERYBODY, at p0."""
        self._ident += 1
        sender, receiver = STATIONS[direction[0]], STATIONS[max(direction[1], 0)]
        mac = {HOST: HOST_MAC, EVERYBODY: b"\x33\x33\0\0\0\1"}.get(direction[1], receiver.mac)
        packets = (
            packet6(source, target, protocol, each, self._ident, hops)
            for each in bodies or [udp(80)]
        )
        found = self.wire.exchange((sender.port, mac + sender.mac + IPV6 + one) for one in packets)
        if direction[1] == HOST:
            return self._ident in self.wire.seen_by_host()
        return self._ident in map(ident_of, found[receiver.port])


@contextmanager
def link() -> Iterator[PodTraffic]:
    with RealPodBridge([each.port for each in STATIONS], ipv6=True) as wire:
        wire.know(STATIONS)
        yield PodTraffic(wire)


@in_new_netns
def test_a_denied_pod_gets_through_with_no_other_address() -> None:
    senders = [(each, P0) for each in (LINK_LOCAL, "::ffff:10.32.0.3")]
    ends = [(P1, P0), *senders, (P1, LINK_LOCAL), (LINK_LOCAL, "fe80::2")]
    # without a policy of its own, only port security keeps a sender from these
    spoofed = [(P2, P0), (ADDED, P0)]
    with link() as net:
        assert all(net.passes((1, 0), *each) for each in (*ends, *spoofed, (P1, ADDED)))
        assert net.passes((1, EVERYBODY), LINK_LOCAL, "ff02::1")
        for text, closed in ((NOT_TO_PODS, spoofed), (NOT_FROM_PODS, [(P1, ADDED)])):
            install(tables(text))
            assert net.passes((1, 0), P1, P0, UDP, udp(81))
            assert [each for each in (*ends, *closed) if net.passes((1, 0), *each)] == []
            assert not net.passes((1, EVERYBODY), LINK_LOCAL, "ff02::1")
        install(tables(NOT_FROM_PODS, audit=True))
        assert all(net.passes((1, 0), *each) for each in (*ends, *spoofed))


@pytest.mark.slow
@in_new_netns
def test_between_a_pod_and_its_host_only_its_own_address_passes() -> None:
    ends = [(P0, BRIDGE), (ADDED, BRIDGE), (LINK_LOCAL, BRIDGE), (P0, "fe80::9")]
    with link() as net, socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:

        def is_routed(target: str) -> bool:
            with suppress(PermissionError):
                raw.sendto(packet6(BRIDGE, target, UDP, udp(80), 999), (target, 0))
            return 999 in map(ident_of, net.wire.exchange([])[STATIONS[0].port])

        sh(
            "ip addr add fe80::9/64 dev weave;"
            f"ip neigh add {ADDED} lladdr {STATIONS[0].mac.hex(':')} dev weave"
        )
        assert all(net.passes((0, HOST), *each) for each in ends)
        assert is_routed(ADDED)
        install(tables(ISOLATED))
        assert [each for each in ends if net.passes((0, HOST), *each)] == ends[:1]
        assert [is_routed(P0), is_routed(ADDED)] == [True, False]


def disguises(port: int) -> dict[str, tuple[int, *tuple[bytes, ...]]]:
    """Return a datagram in each form, as the first header's type and the packets' bodies."""
    body = udp(port, 64)
    return {
        "hop-by-hop options": (HOP_BY_HOP, extension(UDP) + body),
        "routing header": (ROUTING, extension(UDP) + body),
        "many options": (OPTIONS, extension(OPTIONS, 20) * 5 + extension(UDP) + body),
        "fragments": (FRAGMENT, *fragments(UDP, body, 16, port)),
        "fragments in reverse": (FRAGMENT, *fragments(UDP, body, 16, port + 100)[::-1]),
        "atomic fragment": (FRAGMENT, *fragments(UDP, body, 0, port + 200)),
        "options in fragments": (
            FRAGMENT,
            *fragments(OPTIONS, extension(UDP) + body, 24, port + 300),
        ),
    }


@pytest.mark.parametrize("text", [NOT_TO_PODS, NOT_FROM_PODS], ids=["egress", "ingress"])
@in_new_netns
def test_extension_headers_and_fragments_hide_no_port(text: str) -> None:
    inner = fragments(OPTIONS, extension(UDP) + udp(80, 64), 8)
    nested = [one for at, each in enumerate(inner) for one in fragments(FRAGMENT, each, 0, at + 2)]
    with link() as net:
        install(tables(text))
        for port, is_allowed in ((81, True), (80, False)):
            found = {
                name: net.passes((1, 0), P1, P0, *one) for name, one in disguises(port).items()
            }
            assert found == dict.fromkeys(found, is_allowed)
        assert not net.passes((1, 0), P1, P0, FRAGMENT, *inner), "the port is in the second one"
        assert not net.passes((1, 0), P1, P0, FRAGMENT, *nested)


@in_new_netns
def test_a_denial_is_logged_with_the_port_behind_extension_headers() -> None:
    with link() as net, NflogSocket(LOG_GROUP) as log:
        install(tables(ISOLATED))
        assert not net.passes((1, 0), P1, P0, OPTIONS, extension(UDP, 9) + udp(80))
        assert not net.passes((0, 1), P0, P1, ICMPV6, bytes([128]) + bytes(7))
        found = [packet for datagram in log.take()[0] for packet in decode_packets(datagram)]
    assert [(e.prefix, e.source, e.destination, e.protocol, e.port) for e in found] == [
        ("ingress NetworkPolicy x/p", P1, P0, "UDP", 80),
        ("egress NetworkPolicy x/p", P0, P1, "ICMPv6", 0),
    ]


@in_new_netns
def test_isolated_pods_have_neighbour_discovery_and_mld_but_no_other_icmp() -> None:
    def icmp(kind: int) -> bytes:
        return bytes([kind]) + bytes(23)

    report = bytes([ICMPV6, 0, 5, 2, 0, 0, 1, 0]) + icmp(143)
    with link() as net:
        install(tables(policy("podSelector: {}\npolicyTypes: [Ingress, Egress]")))
        for source in (P1, LINK_LOCAL):
            kinds = (128, *range(133, 138))
            found = [k for k in kinds if net.passes((1, 0), source, P0, ICMPV6, icmp(k), hops=255)]
            assert found == [135, 136]
            assert not net.passes((1, 0), source, P0, ICMPV6, icmp(135))
            assert net.passes((1, HOST), source, BRIDGE, ICMPV6, icmp(135), hops=255)
            assert net.passes((1, EVERYBODY), source, "ff02::16", HOP_BY_HOP, report, hops=1)
            assert not net.passes((1, 0), source, P0, HOP_BY_HOP, report, hops=1)
        assert net.passes((1, EVERYBODY), "::", "ff02::1:ff20:1", ICMPV6, icmp(135), hops=255)


@in_new_netns
def test_multicast_reaches_a_pod_only_from_allowed_senders() -> None:
    with link() as net:
        install(tables(policy(f"{selecting('p0')}\ningress: [{{from: [{{{selecting('p1')}}}]}}]")))
        for group in ("ff05::3", "ff02::1"):
            assert net.passes((1, EVERYBODY), P1, group)
            assert not net.passes((2, EVERYBODY), P2, group)
        assert "packets 2 " in sh("nft list counter bridge weave_npc denied/x/p")


@in_new_netns
def test_a_family_is_closed_if_a_pod_lacks_it_or_it_bypasses_the_filter() -> None:
    everybody = policy("podSelector: {}\ningress: [{}]\negress: [{}]")
    with link() as net:

        def open_families(direction: tuple[int, int]) -> tuple[Family, ...]:
            sender, receiver = (station(PODS[at]) for at in direction)
            frame = receiver.mac + sender.mac + b"\x08\0" + packet(Probe(sender, receiver), 999)
            arrived = net.wire.exchange([(sender.port, frame)])[receiver.port]
            by_ipv6 = net.passes(direction, *(STATIONS[at].address for at in direction))
            return V4 * (999 in map(ident_of, arrived)) + V6 * by_ipv6

        present = Tables()
        for wanted, families in (
            (tables(OPEN, V4), V4),
            (tables(OPEN), DUAL),
            (tables(OPEN, filtered=V4), V4),
            (tables(OPEN, V6), V6),
            (tables(everybody, V4), V4),
            (tables(everybody, V6), V6),
            (tables(OPEN, filtered=()), ()),
        ):
            install(wanted, present)
            present = wanted
            assert [open_families(direction) for direction in ((0, 1), (1, 0), (1, 2))] == [
                families,
                families,
                DUAL,
            ]


def test_pods_without_ipv6_get_no_rule_for_it() -> None:
    ipv4, dual = (
        policy(f"podSelector: {{}}\ningress: [{{from: [{{podSelector: {{}}}}, {blocks}]}}]")
        for blocks in (
            "{ipBlock: {cidr: 10.0.0.0/8}}",
            "{ipBlock: {cidr: 10.0.0.0/8}}, {ipBlock: {cidr: '::/0'}}",
        )
    )
    commands = transaction(tables(dual, V4, V4, V4).both)
    assert len(commands) == len(transaction(tables(ipv4, V4, V4, V4).both))
    assert "ip6" not in str(commands)
    assert "ipv6" not in str(commands)
