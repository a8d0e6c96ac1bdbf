"""Harness with a data path that limits floods, and builders of the frames on its bridge."""

from __future__ import annotations

from ipaddress import IPv6Address, ip_address
from typing import Any

from scapy.layers.inet import IP, UDP
from scapy.layers.inet6 import ICMPv6ND_NA, ICMPv6ND_NS, IPv6
from scapy.layers.l2 import ARP, Ether

from tests.native.world import (
    BROADCAST,
    BatchOutcome,
    DatapathHarness,
    datagram,
    mac_of,
    name_of,
    record,
)
from weftnet.contract.floods import DIRECTED_MAC, Receives
from weftnet.native.floods import FloodTable

PEERS = 6
#: Peer n owns 10.32.n.0/24; the last one also the rest of the range, which wraps.
RANGE = "10.31.0.0", "10.47.255.255"
PREFIX = "fd00:32::"
OURS = "10.32.0.1"
OUR_MAC = mac_of(0)[:3] + bytes((32, 0, 1))
FLOODED = "flooded"


def entry(kind: Receives, peer: int, address: str = "0.0.0.0") -> bytes:
    """Return an entry of the table of receivers."""
    return kind.entry(name_of(peer), int(ip_address(address)))


class LimitedFloodHarness(DatapathHarness):
    """A world whose peers all take directed frames, and whose router knows OUR_MAC."""

    def __init__(self, peers: int = PEERS, **world: Any) -> None:
        super().__init__(peers, **world)
        self.table = FloodTable(self.datapath)
        self.configure()
        self.datapath.fill_fdb([(OUR_MAC, self.us)], self.now_s)
        self.add(*(entry(Receives.PEER, peer) for peer in range(1, peers)))
        self.add(*(entry(Receives.TOKEN, peer, f"10.32.{peer}.0") for peer in range(peers)))

    def configure(self, **changed: Any) -> None:
        """Set the usual settings, with changes."""
        first, last = (int(ip_address(each)) for each in RANGE)
        usual = {"first": first, "last": last}
        prefix = IPv6Address(PREFIX).packed[:12]
        self.table.configure(prefix=prefix, **(usual | changed))

    def add(self, *entries: bytes) -> None:
        """Add entries to the table."""
        self.table.update(b"", b"".join(sorted(entries)))

    def remove(self, *entries: bytes) -> None:
        """Remove entries from the table."""
        self.table.update(b"".join(sorted(entries)), b"")

    def receivers(self, frame: bytes) -> list[int] | str:
        """Capture a frame; return the peers that it is directed to, or FLOODED."""
        sent = self.capture(frame).sent
        if sent and all(each.frame == frame for each in sent):
            assert [each.to for each in sent] == self.neighbours
            return FLOODED
        assert all(each.frame == directed(frame) for each in sent)
        return sorted(int.from_bytes(each.dst[1:3]) for each in sent)

    def arrive(self, peer: int, *frames: bytes) -> BatchOutcome:
        """Receive frames of a neighbour."""
        return self.receive(datagram(peer, *(record(peer, self.us, each) for each in frames)))


def directed(frame: bytes) -> bytes:
    """Return a frame as it is directed."""
    return DIRECTED_MAC + frame[6:]


def mapped(address: str) -> str:
    """Return the IPv6 address for a number of the ring."""
    return str(IPv6Address(PREFIX) + int(ip_address(address)))


def arp(target: str, sender: str = OURS, mac: bytes = OUR_MAC, op: int = 1) -> bytes:
    """Return a broadcast ARP frame."""
    body = ARP(op=op, hwsrc=mac.hex(":"), psrc=sender, pdst=target)
    return BROADCAST + mac + b"\x08\x06" + bytes(body)


def to_group(group: str, body: Any, source: str = "", mac: bytes = OUR_MAC, **ip: Any) -> bytes:
    """Return a packet for a group of either family."""
    to = ip_address(group).packed
    if len(to) == 4:
        ether = Ether(dst=(b"\1\0\x5e" + bytes([to[1] & 0x7F]) + to[2:]).hex(":"))
        packet = IP(src=source or OURS, dst=group, **ip)
    else:
        ether = Ether(dst=(b"\x33\x33" + to[12:]).hex(":"))
        packet = IPv6(src=source or mapped(OURS), dst=group, **ip)
    ether.src = mac.hex(":")
    return bytes(ether / packet / body)


def data(group: str, size: int = 20, **ip: Any) -> bytes:
    """Return a datagram for a group."""
    return to_group(group, UDP(sport=9, dport=9) / bytes(size), **ip)


def solicitation(target: str, source: str = "", mac: bytes = OUR_MAC) -> bytes:
    """Return a neighbour solicitation."""
    group = IPv6Address("ff02::1:ff00:0") + (int(IPv6Address(target)) & 0xFFFFFF)
    return to_group(str(group), ICMPv6ND_NS(tgt=target), source, mac)


def advertisement(target: str, mac: bytes = OUR_MAC) -> bytes:
    """Return an unsolicited neighbour advertisement."""
    return to_group("ff02::1", ICMPv6ND_NA(tgt=target), target, mac)


def request(target: str, mac: bytes = OUR_MAC) -> bytes:
    """Return a request for an address of either family."""
    return solicitation(target, mac=mac) if ":" in target else arp(target, mac=mac)
