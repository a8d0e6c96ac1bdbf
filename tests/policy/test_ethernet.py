"""Tests that pods under a policy cannot bypass the IPv4 filter on their shared Ethernet."""

from __future__ import annotations

import socket
from contextlib import suppress

import pytest
from scapy.layers.inet import IP
from scapy.layers.l2 import Ether

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from tests.policy.kernel import install, tables
from tests.policy.wire import Probe, RealPodBridge, Station, packet

PORTS = ("vethwepl0", "vethwepl1", "vethwepl2")
MACS = [bytes([0x0A, 0, 0, 0, 1, number]) for number in range(3)]
GROUP = "239.1.2.3"
ALL = b"\xff" * 6


def group_frame(source: int, port: int = 5353, target: str = GROUP) -> tuple[str, bytes]:
    """Return an IPv4 packet to a group, from one of the pods."""
    station, group = Station(f"10.32.0.{source + 1}", PORTS[source]), Station(target, "")
    head = ALL + MACS[source] + b"\x08\x00"
    return PORTS[source], head + packet(Probe(station, group, "UDP", port), 1)


def plain(source: int, kind: bytes, target: bytes = ALL) -> tuple[str, bytes]:
    """Return a frame of another EtherType; the rest of it is an IPv6 packet without content."""
    packet = b"\x60\0\0\0\0\x14\x3b\xff" + b"\xfe\x80" + bytes(13) + b"\1" + b"\xfe\x80" + bytes(34)
    return PORTS[source], target + MACS[source] + kind + packet


def receivers(wire: RealPodBridge, sent: tuple[str, bytes]) -> list[int]:
    """Send a frame; return the pods that receive it."""
    source, frame = sent
    found = wire.exchange([sent])
    # the kernel may have taken a VLAN tag off
    return [
        at
        for at, port in enumerate(PORTS)
        if port != source and any(each.endswith(frame[-40:]) for each in found[port])
    ]


@in_new_netns
def test_multicast_reaches_a_pod_only_from_allowed_senders() -> None:
    spec = """
    podSelector: {matchLabels: {pod: p0}}
    ingress:
    - from: [{podSelector: {matchLabels: {pod: p1}}}]
      ports: [{port: 5353, protocol: UDP}]
    """
    with RealPodBridge(PORTS) as wire:
        assert receivers(wire, group_frame(2)) == [0, 1]
        install(tables(spec))
        assert receivers(wire, group_frame(1)) == [0, 2]
        assert receivers(wire, group_frame(1, port=1)) == [2]
        assert receivers(wire, group_frame(2)) == [1]
        assert receivers(wire, group_frame(2, target="255.255.255.255")) == [1]
        # a packet to a group in a frame to one pod
        port, frame = group_frame(2)
        assert 0 not in receivers(wire, (port, MACS[0] + frame[6:]))
        assert receivers(wire, group_frame(0)) == [1, 2]


@pytest.mark.parametrize(("audit", "counter"), [(False, "denied"), (True, "audited")])
@in_new_netns
def test_denied_multicast_is_counted(audit: bool, counter: str) -> None:
    with RealPodBridge(PORTS) as wire:
        install(tables("podSelector: {matchLabels: {pod: p0}}", audit=audit))
        assert (0 in receivers(wire, group_frame(1))) is audit
        assert (0 in receivers(wire, plain(1, b"\x86\xdd"))) is audit
        # unicast that the bridge floods is not meant for this pod
        port, frame = group_frame(1, target="10.32.7.7")
        receivers(wire, (port, b"\x0a" * 6 + frame[6:]))
        assert "packets 1 " in sh(f"nft list counter bridge weave_npc {counter}/x/p")


@in_new_netns
def test_only_arp_and_ipv4_lead_from_a_pod_under_a_policy_to_its_host() -> None:
    with RealPodBridge(PORTS) as wire:
        install(tables("podSelector: {matchLabels: {pod: p0}}\npolicyTypes: [Egress]"))
        port = bytes.fromhex(sh(f"ip -br link show {PORTS[0]}").split()[2].replace(":", ""))
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as host:
            host.bind(("weave", 3))

            def reaches_host(sent: tuple[str, bytes]) -> bool:
                wire.exchange([sent])
                with suppress(BlockingIOError):
                    while host.recv(2048, socket.MSG_DONTWAIT)[6:12] != sent[1][6:12]:
                        pass
                    return True
                return False

            for target in (ALL, port):
                for kind in (b"\x86\xdd", b"\x81\x00\x00\x00\x86\xdd"):
                    sent = [plain(source, kind, target) for source in (0, 1)]
                    assert list(map(reaches_host, sent)) == [False, True]
                assert reaches_host(plain(0, b"\x08\x06", target))


@in_new_netns
def test_multicast_egress() -> None:
    spec = "podSelector: {matchLabels: {pod: p0}}\npolicyTypes: [Egress]"
    with RealPodBridge(PORTS) as wire:
        install(tables(spec))
        assert receivers(wire, group_frame(0)) == []
        assert receivers(wire, group_frame(1)) == [0, 2]
        block = "{ipBlock: {cidr: 239.0.0.0/8}}"
        install(tables(f"{spec}\negress: [{{to: [{block}]}}]"))
        assert receivers(wire, group_frame(0)) == [1, 2]
        assert receivers(wire, group_frame(0, target="224.0.0.251")) == []


@in_new_netns
def test_igmp_passes_so_that_a_querier_learns_the_groups_of_isolated_pods() -> None:
    query = bytes(
        Ether(src="02:00:00:00:00:99", dst="01:00:5e:00:00:01")
        / IP(src="0.0.0.0", dst="224.0.0.1", proto=2, ttl=1)
        / b"\x11".ljust(12, b"\0")
    )
    report = bytes(
        Ether(src=MACS[0].hex(":"), dst="01:00:5e:00:00:16")
        / IP(src="10.32.0.1", dst="224.0.0.22", proto=2, ttl=1)
        / bytes(16)
    )
    routable = bytes(Ether(report[:14]) / IP(src="10.32.0.1", dst=GROUP, proto=2) / bytes(16))
    spec = "podSelector: {matchLabels: {pod: p0}}\npolicyTypes: [Ingress, Egress]"
    with RealPodBridge(PORTS) as wire:
        install(tables(spec))
        assert receivers(wire, (PORTS[2], query)) == [0, 1]
        assert receivers(wire, (PORTS[0], report)) == [1, 2]
        assert receivers(wire, (PORTS[0], routable)) == []


@pytest.mark.parametrize("types", ["[Ingress]", "[Egress]"])
@in_new_netns
def test_pods_under_a_policy_exchange_only_arp_and_ipv4(types: str) -> None:
    ipv6, tagged, arp = b"\x86\xdd", b"\x81\x00\x00\x05\x08\x00", b"\x08\x06"
    with RealPodBridge(PORTS) as wire:
        assert receivers(wire, plain(0, ipv6)) == [1, 2]
        spec = f"podSelector: {{matchLabels: {{pod: p0}}}}\npolicyTypes: {types}"
        install(tables(spec))
        for kind in (ipv6, tagged, b"\x12\x34"):
            assert receivers(wire, plain(0, kind)) == []
            assert receivers(wire, plain(1, kind)) == [2]
            assert 0 not in receivers(wire, plain(1, kind, MACS[0]))
        assert receivers(wire, plain(0, arp)) == [1, 2]
        assert receivers(wire, plain(1, arp)) == [0, 2]


@in_new_netns
def test_nothing_passes_unfiltered_without_br_netfilter() -> None:
    everything = "podSelector: {matchLabels: {pod: p0}}\ningress: [{}]"
    with RealPodBridge(PORTS) as wire:
        install(tables(everything, filtered=False))
        assert receivers(wire, group_frame(1)) == [2]
        assert receivers(wire, group_frame(0)) == []
        assert receivers(wire, plain(1, b"\x08\x06")) == [0, 2]
        install(tables(everything), tables(everything, filtered=False))
        assert receivers(wire, group_frame(1)) == [0, 2]


@in_new_netns
def test_packets_that_the_host_sends_for_pods_are_filtered() -> None:
    """IPVS sends the packets of a Service's clients as if they were the host's own."""
    spec = """
    podSelector: {matchExpressions: [{key: pod, operator: In, values: [p0, p1]}]}
    policyTypes: [Ingress, Egress]
    ingress: [{ports: [{port: 80}]}]
    egress: [{ports: [{port: 80}]}]
    """
    pods = [Station(f"10.32.0.{at + 1}", PORTS[at], MACS[at]) for at in range(3)]
    stranger, host = Station("10.40.0.7", ""), Station("10.32.255.254", "")
    with (
        RealPodBridge(PORTS) as wire,
        socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW) as raw,
    ):

        def passes(source: Station, target: Station, port: int) -> bool:
            sent = packet(Probe(source, target, "TCP", port), 1)
            with suppress(PermissionError):
                raw.sendto(sent, (target.address, 0))
            return any(each.endswith(sent[12:]) for each in wire.exchange([])[target.port])

        wire.know(pods)
        install(tables(spec))
        for isolated in pods[:2]:
            for ends in ((stranger, isolated), (isolated, pods[2])):
                assert [passes(*ends, port) for port in (80, 81)] == [True, False]
            assert passes(host, isolated, 81)
        assert passes(stranger, pods[2], 81)


@in_new_netns
def test_without_policies_there_are_no_tables() -> None:
    assert tables("").is_empty
    install(tables(""))
    isolated = tables("podSelector: {}")
    install(isolated, tables(""))
    with RealPodBridge(PORTS) as wire:
        assert receivers(wire, group_frame(1)) == []
        install(tables(""), isolated)
        assert receivers(wire, group_frame(1)) == [0, 2]
