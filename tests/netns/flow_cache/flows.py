"""TCP and UDP flows whose sockets belong to this process, and taps that record their headers.

One thread sends all messages, so a test knows exactly which were sent after a change. Each message
begins with a tag: the number of its window of time, the number of its flow, and its direction.
"""

from __future__ import annotations

import re
import socket
import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from weftnet.base.ip import Family, unpack
from weftnet.lab.container import Container
from weftnet.lab.node import Node

VXLAN_PORT: Final = 6784
#: Where the inner frame of a VXLAN datagram over IPv4 begins.
INNER_AT: Final = 50
LENGTHS: Final = (900, 500)
_CONNECT_TIMEOUT_S: Final = 0.2
_ETH_P_ALL: Final = 3
_SO_RCVBUFFORCE: Final = 33
_TAG: Final = re.compile(rb"<(\d{6}) (\d\d) ([01])>")
_IPV4: Final = struct.Struct("!xB4xHBB2x4s4s")
_IPV6: Final = struct.Struct("!I2xBB16s16s")
#: With the setting flowlabel_state_ranges, the kernel's random flow labels have this bit.
_AUTOMATIC_LABEL: Final = 0x80000


@dataclass(frozen=True, slots=True)
class Plan:
    """A flow between two pods, by their names; to the address ``service`` if that is set."""

    number: int
    protocol: str
    client: str
    server: str
    service: str = ""
    family: Family = Family.IPV4

    @property
    def port(self) -> int:
        """The port on which the server listens."""
        return 7000 + self.number

    @property
    def service_port(self) -> int:
        """The port of the Service."""
        return 8000 + self.number

    def address(self, pod: str) -> str:
        """Return the variable for a pod's address in the commands of a network."""
        return f"${pod}" if self.family is Family.IPV4 else f"${pod}6"

    def endpoint(self, pod: str) -> str:
        """Return a pod's address and the server's port, likewise."""
        address = self.address(pod)
        return (
            f"{address}:{self.port}" if self.family is Family.IPV4 else f"[{address}]:{self.port}"
        )

    def __str__(self) -> str:
        ends = f"{self.client} > {self.service} {self.server}:{self.port}"
        return f"{self.family} {self.protocol} {ends}"


class Flow:
    """The sockets of a plan. Direction 0 is from the client, and 1 from the server."""

    def __init__(self, plan: Plan, client: Container, server: Container) -> None:
        self.plan = plan
        self.pods = client, server
        self.ends: list[socket.socket] = []
        self.lengths: tuple[int, ...] = LENGTHS
        self.client_port = 0
        self.targets: list[tuple[str, int] | None] = []
        self._received = bytearray(), bytearray()

    def open(self, client_port: int) -> None:
        """Replace the sockets. If a TCP handshake fails, the flow has none."""
        self.close()
        self.client_port = client_port
        plan, (client_pod, server_pod) = self.plan, self.pods
        address = server_pod.ipv4 if plan.family is Family.IPV4 else server_pod.ipv6
        target = (plan.service, plan.service_port) if plan.service else (address, plan.port)
        self.targets = [target, None]
        kind = socket.SOCK_STREAM if plan.protocol == "tcp" else socket.SOCK_DGRAM
        for pod, port in ((client_pod, client_port), (server_pod, plan.port)):
            end = pod.call(lambda: socket.socket(plan.family.af, kind))
            self.ends.append(end)
            end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            end.settimeout(_CONNECT_TIMEOUT_S)
            end.bind(("", port))
        if plan.protocol == "tcp":
            self._connect(target)
        for end in self.ends:
            end.setblocking(False)

    def _connect(self, target: tuple[str, int]) -> None:
        with self.ends.pop() as listener:
            listener.listen()
            try:
                self.ends[0].connect(target)
                self.ends.append(listener.accept()[0])
            except OSError:
                self.close()
        for end in self.ends:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self) -> None:
        """Close both ends; those of TCP by RST, which leaves nothing to retransmit."""
        while self.ends:
            abort(self.ends.pop())

    def exchange(self, window: int, tick: int) -> None:
        """Send a message in each direction, whether or not the other one arrives."""
        length = self.lengths[tick % len(self.lengths)]
        for direction, end in enumerate(self.ends):
            message = self.tag(window, direction).ljust(length, b".")
            with suppress(OSError):  # rules reset connections, and fill their buffers
                if self.plan.protocol == "tcp":
                    end.send(message)
                elif target := self.targets[direction]:
                    end.sendto(message, target)
            self._receive(direction)

    def tag(self, window: int, direction: int) -> bytes:
        """Return the first bytes of the messages of a window."""
        return b"<%06d %02d %d>" % (window, self.plan.number, direction)

    def _receive(self, direction: int) -> None:
        with suppress(OSError):
            while True:
                data, source = self.ends[1 - direction].recvfrom(1 << 16)
                self._received[direction].extend(data)
                if source and direction == 0:
                    self.targets[1] = source
                if not data:
                    return

    def count_received(self, window: int, direction: int) -> int:
        """Return how many messages of a window the receiver has read, and forget all."""
        if self.ends:
            self._receive(direction)
        count = self._received[direction].count(self.tag(window, direction))
        self._received[direction].clear()
        return count


def abort(end: socket.socket) -> None:
    """Close a socket, by RST if it is one of TCP."""
    if end.fileno() >= 0:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    end.close()


class Tap:
    """A packet socket that stays open, since closing one is slow. Unread, it just overflows."""

    def __init__(self, node: Node, interface: str, *, outgoing: bool = False) -> None:
        self._outgoing = outgoing
        self.socket = node.call(lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0))
        self.socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 1 << 18)
        self.socket.setblocking(False)
        node.call(lambda: self.socket.bind((interface, _ETH_P_ALL)))

    def read(self) -> Iterator[bytes]:
        """Yield the frames that have arrived since the last call."""
        with suppress(BlockingIOError):
            while True:
                frame, address = self.socket.recvfrom(2048)
                if self._outgoing or address[2] != socket.PACKET_OUTGOING:
                    yield frame


class Headers:
    """The IP header of a frame. ``transport`` is what follows it and its destination options."""

    def __init__(self, frame: bytes) -> None:
        is_ipv6 = frame[12:14] == Family.IPV6.ethertype.to_bytes(2, "big")
        self.family = Family.IPV6 if is_ipv6 else Family.IPV4
        frame = frame.ljust(64, b"\0")
        self.transport = frame[14 + self.family.header_len :]
        if is_ipv6:
            first, self.protocol, self.ttl, *self.ends = _IPV6.unpack_from(frame, 14)
            self.tos = first >> 20 & 0xFF
            self.rest = f"label {min(first & 0xFFFFF, _AUTOMATIC_LABEL):#x}"
            if self.protocol == socket.IPPROTO_DSTOPTS:
                self.protocol, self.transport = self.transport[0], self.transport[8:]
                self.rest += " options"
        else:
            self.tos, fragment, self.ttl, self.protocol, *self.ends = _IPV4.unpack_from(frame, 14)
            self.rest = f"flags {fragment >> 13}"

    @property
    def inner(self) -> bytes:
        """The frame in a datagram of the fast path; empty in any other packet."""
        is_vxlan = self.transport[2:4] == VXLAN_PORT.to_bytes(2, "big")
        return self.transport[16:] if is_vxlan and self.protocol == socket.IPPROTO_UDP else b""

    def compute_checksum(self) -> bytes:
        """Return the checksum that the UDP header should have."""
        udp = self.transport
        words = b"".join((*self.ends, b"\0\x11", udp[4:6], udp[:6], udp[8:], bytes(len(udp) % 2)))
        return (0xFFFF - int.from_bytes(words, "big") % 0xFFFF).to_bytes(2, "big")


def read_tag(frame: bytes) -> tuple[int, int, int] | None:
    """Return window, flow and direction of the message in a frame. ICMP errors only quote one."""
    found = _TAG.search(frame)
    errors = (socket.IPPROTO_ICMP, socket.IPPROTO_ICMPV6)
    if found is None or Headers(Headers(frame).inner or frame).protocol in errors:
        return None
    return int(found[1]), int(found[2]), int(found[3])


def describe(frame: bytes, names: Mapping[bytes, str]) -> str:
    """Return the headers of a frame, with names for the addresses that differ between networks."""
    ip = Headers(frame)
    macs = [names.get(mac, mac.hex(":")) for mac in (frame[6:12], frame[:6])]
    ends = [names.get(each, unpack(each)) for each in ip.ends]
    text = f"mac {macs[0]} > {macs[1]} {ip.family.nft} {ends[0]} > {ends[1]}"
    text += f" dscp {ip.tos >> 2} ecn {ip.tos & 3} ttl {ip.ttl} {ip.rest}"
    if not ip.inner:
        return "{} ports {} > {}".format(text, *struct.unpack_from("!HH", ip.transport))
    # the source port is a hash with a random key
    text += f" checksum {any(ip.transport[6:8])} vxlan {ip.transport[8:12].hex()}"
    return f"{text} [{describe(ip.inner, names)}]"
