"""Harness with two hosts and containers on isolated networks. A veth pair replaces the routers."""

from __future__ import annotations

import select
import socket
import struct
from contextlib import ExitStack
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Interface,
    IPv6Network,
    ip_address,
)
from itertools import count

from tests.containers.fake_addresses import FakeAddresses
from tests.netns.host.hosted import HostWithoutRouter
from weftnet.base.address_plan import parse_plan
from weftnet.base.custom_subnets import Slot
from weftnet.contract.networks import NamedNetwork
from weftnet.host.address_spec import Access
from weftnet.host.firewall.ports import Port
from weftnet.host.service import HostSettings
from weftnet.ipam.idents import NETWORK_IDENT
from weftnet.linux.devices import PORT

PLAN = parse_plan("fd00:32::/56")
FRONT = NamedNetwork(
    "front",
    IPv4Network("10.40.1.0/24"),
    IPv4Address("10.40.1.1"),
    foreign_addresses=frozenset({IPv4Address("10.40.1.77")}),
    foreign_ranges=((IPv4Address("10.40.1.128"), IPv4Address("10.40.1.191")),),
)
BACK = NamedNetwork("back", IPv4Network("10.40.2.0/24"))
VAULT = NamedNetwork("vault", IPv4Network("10.40.3.0/24"), internal=True)


def _custom(name: str, text: str, numbers: str, subnet6: IPv6Network | None = None) -> NamedNetwork:
    subnet = IPv4Network(text)
    return NamedNetwork(
        name, subnet, slot=Slot(subnet, subnet, IPv4Network(numbers)), subnet6=subnet6
    )


HOME = _custom("home", "172.20.0.0/24", "10.41.0.0/24", IPv6Network("fd00:99::/60"))
LONE = _custom("lone", "192.168.77.0/24", "10.41.1.0/24")
PLAN.custom.replace((), {HOME.subnet: HOME.subnet6})
NETWORKS = (FRONT, BACK, HOME, VAULT, LONE)
#: A further address of home3.
FIXED6 = "fd00:99::53"
#: Name → host, gateway, addresses. A name begins with that of its network.
CONTAINERS = {
    "front1": (0, "10.40.1.1", "10.40.1.11/24"),
    "front2": (0, "10.40.1.1", "10.40.1.12/24"),
    "front3": (1, "10.40.1.1", "10.40.1.13/24"),
    "back1": (0, "10.40.2.250", "10.40.2.11/24"),
    "back3": (1, "10.40.2.251", "10.40.2.13/24"),
    "vault1": (0, "10.40.3.250", "10.40.3.11/24"),
    "vault2": (0, "10.40.3.250", "10.40.3.12/24"),
    "home1": (0, "172.20.0.250", "172.20.0.11/24"),
    "home3": (1, "172.20.0.251", "172.20.0.13/24"),
    "lone1": (0, "192.168.77.250", "192.168.77.11/24"),
    "lone2": (0, "192.168.77.250", "192.168.77.12/24"),
    "weave1": (0, "10.32.0.250", "10.32.0.11/12"),
    "weave3": (1, "10.32.0.251", "10.32.0.13/12"),
    "weave-foreign": (0, "10.32.0.250", "10.40.1.77/12"),
    "weave-unmanaged": (0, "10.32.0.250", "10.32.0.14/12"),
    "several": (1, "10.32.0.251", "10.32.0.15/12", "10.40.1.15/24", "10.40.2.15/24"),
}
BROADCAST, UNKNOWN = b"\xff" * 6, b"\x02\x99" * 3
_ALL_PROTOCOLS = 3


def mapped(number: str) -> str:
    return str(PLAN.mapped(IPv4Address(number)))


def address(name: str) -> str:
    return CONTAINERS[name][2].partition("/")[0]


def mac(name: str) -> bytes:
    return bytes([2, 0, 0, 0, 0, [*CONTAINERS, "host0", "host1"].index(name) + 1])


class ExposedHosts:
    """The hosts, which are exposed on the whole range. The second lacks ``vault`` and ``lone``."""

    def __init__(self, held: ExitStack) -> None:
        self._held, self._marks = held, count()
        self.worlds = [held.enter_context(HostWithoutRouter()) for _ in range(2)]
        first, second = self.worlds
        first.sh(f"ip link add {PORT} type veth peer name {PORT} netns {second.host.net_path}")
        self.spaces = {"outside": first.outside}
        self.ports = [{}, {}]
        self.served = [self._start(at) for at in range(2)]
        first.sh("ip addr add 2001:db8::1/64 dev eth0 nodad")
        self.sh(
            "outside",
            "ip addr add 2001:db8::2/64 dev eth0 nodad; ip route add 10.32.0.0/12 via 192.0.2.1;"
            "ip route add fd00:32::/56 via 2001:db8::1",
        )
        self.taps = {name: self.tap(name, "eth0") for name in CONTAINERS}

    def _start(self, at: int):
        world = self.worlds[at]
        self.spaces[f"host{at}"] = world.host
        world.spaces.sysctl(world.host, {"net/ipv6/conf/all/forwarding": 1})
        world.sh(
            f"ip link set {PORT} master weave up; iptables-nft -P FORWARD DROP;"
            f"ip link set weave address {mac(f'host{at}').hex(':')}"
        )
        for number, (name, (host, gateway, *given)) in enumerate(CONTAINERS.items()):
            if host != at:
                continue
            own = [one for each in given for one in PLAN.addresses(IPv4Interface(each))]
            own += [IPv6Interface(f"{FIXED6}/60")] if name == "home3" else []
            texts = (f"{one} nodad" if one.version == 6 else str(one) for one in own)
            self.spaces[name] = world.container(number, *texts, gateway=gateway)
            port, text = f"vethwepl{number}", mac(name).hex(":")
            self.sh(name, f"ip link set eth0 address {text}; ip r add ::/0 via {mapped(gateway)}")
            if "unmanaged" in name:
                world.sh(f"ip link set {port} down; ip link set {port} name vm0 up")
            else:
                world.sh(f"bridge link set dev {port} hairpin on")
                self.ports[at][port] = Port(text, tuple(own))
        allocator = FakeAddresses()
        allocator.plan = PLAN
        served = world.serve(allocator, HostSettings(plan=PLAN))
        service = served.service

        async def configure() -> None:
            service.set_networks(NETWORKS[: 5 - at], NETWORKS, absent=[LONE.subnet][:at])
            service.set_ports(self.ports[at])
            for each in PLAN.addresses(IPv4Interface(f"10.32.0.{250 + at}/12")):
                await service.addresses.add("weave", each, Access.MASQUERADED)
            service.addresses.set_networks(joined := NETWORKS[: 5 - 2 * at])
            for each in joined:
                await allocator.claim(NETWORK_IDENT, IPv4Interface((each.subnet[250 + at], 24)))
                await service.addresses.join(each)

        served.call(configure)
        return served

    def sh(self, name: str, command: str) -> str:
        return self.worlds[0].sh(command, self.spaces[name])

    def socket(self, name: str, *arguments) -> socket.socket:
        made = self.worlds[0].spaces.call(self.spaces[name], lambda: socket.socket(*arguments))
        return self._held.enter_context(made)

    def tap(self, name: str, device: str):
        """Open a socket for all frames of a device."""
        made = self.socket(name, socket.AF_PACKET, socket.SOCK_RAW)
        made.bind((device, _ALL_PROTOCOLS))
        return made

    def receivers(self, sender, to: bytes, build, source: bytes = b"") -> set[str]:
        """Send the frame that ``build`` makes of a mark; return the other containers that get it.

        veth pairs deliver a frame before ``send`` returns.
        """
        mark = b"\xfe\x01mark%010d" % next(self._marks)
        self._drain(mark)
        tap = self.taps.get(sender, sender)
        tap.send(to + (source or mac(sender)) + build(mark))
        return self._drain(mark) - {sender}

    def _drain(self, mark: bytes) -> set[str]:
        names, found = {tap: name for name, tap in self.taps.items()}, set()
        while ready := select.select(list(names), [], [], 0)[0]:
            found |= {names[each] for each in ready if mark in each.recv(2000)}
        return found


def _checksum(data: bytes) -> bytes:
    return (0xFFFF - (int.from_bytes(data) % 0xFFFF or 0xFFFF)).to_bytes(2)


def _packed(*addresses: str) -> bytes:
    return b"".join(ip_address(each).packed for each in addresses)


def ipv4(source: str, to: str, mark: bytes) -> bytes:
    head, ends = struct.pack("!BxH4xBB", 0x45, 20 + len(mark), 64, 253), _packed(source, to)
    return b"\x08\x00" + head + _checksum(head + ends) + ends + mark


def arp(source: str, to: str, mark: bytes, at: bytes = UNKNOWN) -> bytes:
    head = struct.pack("!HHHBBH", 0x806, 1, 0x800, 6, 4, 1)
    return head + at + _packed(source) + bytes(6) + _packed(to) + mark


def ipv6(source: str, to: str, mark: bytes, protocol: int = 59) -> bytes:
    head = struct.pack("!HB3xHBB", 0x86DD, 0x60, len(mark), protocol, 255)
    return head + _packed(source, to) + mark


def icmpv6(kind: int, target: str, source: str, to: str, options: bytes) -> bytes:
    """Build a message of neighbour discovery or MLD; an advertisement overrides."""
    head, body = bytes([kind, 0]), b"\x20\0\0\0" + _packed(target) + options
    pseudo = _packed(source, to) + struct.pack("!II", 4 + len(body), 58)
    return ipv6(source, to, head + _checksum(pseudo + head + body) + body, 58)
