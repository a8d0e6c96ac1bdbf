"""Harness that sends raw packets through a real bridge and kernel, and reports which arrive.

The packets travel between pods, other hosts and external addresses. The bridge ``weave`` is in the
namespace of the calling thread. The far ends of its ports are in another namespace, and have no
addresses: the test itself writes their frames and reads what arrives.

After the probes, the harness sends one frame that no rule drops. A probe that has not arrived
before that frame was dropped, so no test waits for a time-out.
"""

from __future__ import annotations

import os
import re
import socket
import struct
import subprocess
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from types import TracebackType
from typing import Final, Self

from pyroute2.netlink.nfnetlink.nfctsocket import NFCTSocket

from tests.host.netns_host import sh
from tests.policy.chance import mapped
from weftnet.base.ip import Family, pack
from weftnet.lab.syscalls import CLONE_NEWNET, unshare

_NUMBERS: Final = {"ICMP": 1, "TCP": 6, "UDP": 17, "SCTP": 132}
_ARP: Final = b"\x08\x06"
_IPV4: Final = b"\x08\x00"
IPV6: Final = b"\x86\xdd"
ICMPV6: Final = 58
HOST_MAC: Final = bytes.fromhex("0a0000000001")
_GATEWAY_MAC: Final = bytes.fromhex("0a0000000002")
_WORLD_MAC: Final = bytes.fromhex("0a0000000003")
_TOLL_MAC: Final = bytes.fromhex("0a0000000004")
_BUFFER_LEN: Final = 16 << 20
#: The port of frames that nothing stops.
_TOLL: Final = "toll"
WORLD: Final = "world"
HOST: Final = "host"
#: A chain behind all others, which notes the packets that reach the host itself.
_WITNESS: Final = """
table ip witness {
    set seen { typeof ip id; flags dynamic; }
    chain input { type filter hook input priority 1000; iifname weave add @seen { ip id } drop; }
}
table ip6 witness {
    set seen { typeof ip6 flowlabel; flags dynamic; }
    chain input {
        type filter hook input priority 1000; iifname weave add @seen { ip6 flowlabel } drop;
    }
}
"""


@dataclass(slots=True, frozen=True)
class Station:
    """An address and where it is: a port of the bridge, the HOST itself, or the WORLD outside."""

    address: str
    port: str
    mac: bytes = _WORLD_MAC


@dataclass(slots=True, frozen=True)
class Probe:
    """The first packet of a connection."""

    source: Station
    target: Station
    protocol: str = "TCP"
    port: int = 0


@dataclass
class RealPodBridge:
    """The bridge with these ports, and the links to them. Use it as a context.

    With ``ipv6`` the host has and forwards IPv6, too.
    """

    ports: Iterable[str]
    ipv6: bool = False
    _sockets: dict[str, socket.socket] = field(default_factory=dict)
    _round: int = 0

    def __enter__(self) -> Self:
        self._far = ThreadPoolExecutor(1, initializer=unshare, initargs=(CLONE_NEWNET,))
        far = self._far.submit(threading.get_native_id).result()
        there = f"netns /proc/{os.getpid()}/task/{far}/ns/net"
        names = [*self.ports, _TOLL]
        sh(
            "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0"
            " net.ipv4.conf.default.rp_filter=0 net.ipv6.conf.default.disable_ipv6=1"
            " net.netfilter.nf_conntrack_checksum=0;"
            f"ip link add weave address {HOST_MAC.hex(':')} type bridge mcast_snooping 0;"
            "ip link set weave up; ip addr add 10.32.255.254/12 dev weave;"
            f"ip link add {WORLD} address {_GATEWAY_MAC.hex(':')} type veth"
            f" peer name {WORLD} {there};"
            f"ip link set {WORLD} up; ip addr add 192.0.2.1/24 dev {WORLD};"
            f"ip route add default dev {WORLD}"
        )
        if self.ipv6:
            for device, address in (("weave", "10.32.255.254"), (WORLD, "192.0.2.1")):
                sh(
                    f"sysctl -qw net.ipv6.conf.{device}.accept_dad=0"
                    f" net.ipv6.conf.{device}.disable_ipv6=0;"
                    f"ip addr add {mapped(address)}/108 dev {device}"
                )
            sh(f"sysctl -qw net.ipv6.conf.all.forwarding=1; ip -6 route add default dev {WORLD}")
        for name in names:
            sh(
                f"ip link add {name} type veth peer name {name} {there};"
                f"ip link set {name} master weave up; bridge link set dev {name} hairpin on"
            )
        subprocess.run(["nft", "-f", "-"], input=_WITNESS, text=True, check=True)
        self._far.submit(self._open, [*names, WORLD]).result()
        while sh("bridge link").count("state forwarding") < len(names):
            time.sleep(0.01)  # the kernel notices carriers a little later
        self._host = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        self._host.bind((WORLD, 0))
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for each in (*self._sockets.values(), self._host):
            each.close()
        self._far.shutdown()

    def _open(self, names: list[str]) -> None:
        """Open the far ends; runs in their namespace."""
        subprocess.run(["sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1"], check=True)
        for name in names:
            subprocess.run(["ip", "link", "set", name, "up"], check=True)
            link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
            link.setsockopt(263, 23, 1)  # SOL_PACKET, PACKET_IGNORE_OUTGOING
            link.setsockopt(socket.SOL_SOCKET, 33, _BUFFER_LEN)  # SO_RCVBUFFORCE
            link.bind((name, 3))
            link.settimeout(10)
            self._sockets[name] = link

    def know(self, stations: Iterable[Station]) -> None:
        """Add neighbour and FDB entries for the addresses, so that no ARP is needed."""
        for each in stations:
            device = WORLD if each.port == WORLD else "weave"
            sh(f"ip neigh replace {each.address} lladdr {each.mac.hex(':')} dev {device}")
            if each.port != WORLD:
                sh(f"bridge fdb replace {each.mac.hex(':')} dev {each.port} master static")

    def send(self, probes: list[Probe]) -> list[bool]:
        """Send the first packet of each connection; return which of them arrived."""
        with NFCTSocket() as tracked:
            tracked.flush()
        frames = [
            (probe.source.port, self._frame(probe, ident)) for ident, probe in enumerate(probes, 1)
        ]
        arrived = {ident_of(frame) for found in self.exchange(frames).values() for frame in found}
        arrived |= self.seen_by_host()
        return [ident in arrived for ident in range(1, len(probes) + 1)]

    def seen_by_host(self) -> set[int]:
        """Return the identifications of the packets that reached the host since the last call."""
        tables = ("ip", "ip6") if self.ipv6 else ("ip",)
        seen = (
            sh(f"nft 'list set {one} witness seen'; nft flush set {one} witness seen")
            for one in tables
        )
        return {
            int(one) for text in seen for one in re.findall(r"\d+", text.partition("elements")[2])
        }

    def exchange(self, frames: Iterable[tuple[str, bytes]]) -> dict[str, list[bytes]]:
        """Send frames from ports; return what arrived at each port."""
        for port, frame in frames:
            self._sockets[port].send(frame)
        self._round += 1
        last = b"\xff" * 6 + _TOLL_MAC + _ARP + self._round.to_bytes(46, "big")
        self._sockets[_TOLL].send(last)
        self._host.send(last)
        found: dict[str, list[bytes]] = {}
        for port, link in self._sockets.items():
            if port != _TOLL:
                found[port] = []
                while (frame := link.recv(2048)) != last:
                    found[port].append(frame)
        return found

    def _frame(self, probe: Probe, ident: int) -> bytes:
        source, target = probe.source, probe.target
        if source.port == WORLD:
            macs = _GATEWAY_MAC + source.mac
        elif target.port in (WORLD, HOST):
            macs = HOST_MAC + source.mac
        else:
            macs = target.mac + source.mac
        return macs + Family.of(source.address).ethertype.to_bytes(2, "big") + packet(probe, ident)


def ident_of(frame: bytes) -> int:
    """Return the identification of an IPv4 packet, or the flow label of an IPv6 one; else 0."""
    at = {_IPV4: 18, IPV6: 16}.get(frame[12:14])
    return 0 if at is None else int.from_bytes(frame[at : at + 2], "big")


def packet6(
    source: str, target: str, protocol: int, body: bytes, ident: int, hops: int = 64
) -> bytes:
    """Return an IPv6 packet."""
    head = struct.pack(">HHHBB", 0x6000, ident, len(body), protocol, hops)
    return head + pack(source) + pack(target) + body


def packet(probe: Probe, ident: int) -> bytes:
    """Return a packet that begins a connection."""
    sport, source, target = 20_000 + ident, probe.source.address, probe.target.address
    is_ipv6 = Family.of(source) is Family.IPV6
    match probe.protocol:
        case "TCP":
            body = struct.pack(">HHIIBBHHH", sport, probe.port, 1, 0, 0x50, 2, 1024, 0, 0)
        case "UDP":
            body = struct.pack(">HHHH", sport, probe.port, 12, 0) + b"ping"
        case "SCTP":  # INIT
            body = struct.pack(">HHII", sport, probe.port, 0, 0)
            body += struct.pack(">BBHIIHHI", 1, 0, 20, ident, 65536, 1, 1, 1)
        case _:  # an echo request
            body = struct.pack(">BBHHH", 128 if is_ipv6 else 8, 0, 0xF7FF - ident, ident, 0)
    number, ends = _NUMBERS[probe.protocol], pack(source) + pack(target)
    if is_ipv6:
        return packet6(source, target, ICMPV6 if probe.protocol == "ICMP" else number, body, ident)
    head = struct.pack(">BBHHHBBH", 0x45, 0, 20 + len(body), ident, 0, 64, number, 0) + ends
    total = sum(struct.unpack(">10H", head))
    total = (total & 0xFFFF) + (total >> 16)
    checksum = struct.pack(">H", 0xFFFF - (total + (total >> 16) & 0xFFFF))
    return head[:10] + checksum + head[12:] + body
