"""A router with one container that speaks Weave Net's fast datapath, without our router's code.

    python -m tests.netns.datapath.fastdp_peer NODE_IP CONTAINER_IP FAR_IP

It runs on its own host and joins the node over TCP. It writes and reads VXLAN datagrams byte by
byte, on an ordinary UDP socket. It pretends to have a container, which asks for the MAC address of
CONTAINER_IP by broadcast and then pings it. It also pings FAR_IP, a container of another host,
through the node. At the end it prints one JSON object.

Ref: docs/protocol/sleeve.md#datagrams, docs/protocol/sleeve.md#special-frames,
docs/protocol/sleeve.md#fast-datapath.
"""

from __future__ import annotations

import ipaddress
import json
import socket
import struct
import sys
import time
from typing import Any, Final

from weftnet.base.names import PeerName
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.framing import frame
from weftnet.mesh.connection.intro import Intro, IntroDone
from weftnet.mesh.connection.protocol import Envelope, Tag, decode_envelope, encode_envelope
from weftnet.mesh.topology.peer import ConnectionRecord, Peer
from weftnet.mesh.topology.topology import CHANNEL, decode_update, encode_update

NAME: Final = PeerName.parse("ce:77:00:00:00:77")
SHORT_ID: Final = 0x456
BRIDGE_MTU: Final = 1376
MAC: Final = bytes.fromhex("027765007701")
ADDRESS: Final = "10.32.119.1"
SLEEVE_PORT, VXLAN_PORT = 6783, 6784
FASTDP, SLEEVE = 0, 1
PATIENCE_S: Final = 20.0


class ConnectionToRealNode:
    """The connection to the node, and what arrived over it."""

    def __init__(self, node_ip: str) -> None:
        self.node_ip = node_ip
        self.tcp = socket.create_connection((node_ip, SLEEVE_PORT), 5)
        self.sleeve, self.vxlan = (_udp(port) for port in (SLEEVE_PORT, VXLAN_PORT))
        features = Features(NAME, "spec", 77, 7, SHORT_ID, False, ("fastdp", "sleeve"))
        intro = Intro(features, outbound=True)
        self.tcp.sendall(intro.bytes_to_send())
        done: IntroDone | None = None
        while done is None:
            done = intro.receive(self.tcp.recv(65536))
            if said := intro.bytes_to_send():
                self.tcp.sendall(said)
        self.done = done
        self.node = done.features.name
        self.uid = features.conn_id ^ done.features.conn_id
        self.ids: dict[str, int] = {str(self.node): done.features.short_id or 0}
        self.received: dict[str, Any] = {"offered": done.features.overlays, "acks": []}
        self.frames: list[tuple[int, bytes]] = []
        self.heartbeats: list[bytes] = []
        self.tcp.setblocking(False)
        self._beat_at = 0.0

    def say(self, message: bytes) -> None:
        """Send one message over TCP."""
        self.tcp.setblocking(True)
        self.tcp.sendall(frame(self.done.sealer.seal(message)))
        self.tcp.setblocking(False)

    def gossip(self) -> None:
        """Tell the mesh that we are connected to the node."""
        us = Peer(NAME, "spec", 77, 5, SHORT_ID)
        addr = f"{self.node_ip}:{SLEEVE_PORT}"
        link = ConnectionRecord(self.node, addr, outbound=True, established=True)
        us.set_connections({self.node: link})
        envelope = Envelope(CHANNEL, NAME, encode_update([us]))
        self.say(bytes((Tag.GOSSIP,)) + encode_envelope(envelope))

    def send(self, to: int, inner: bytes) -> None:
        """Send a frame by VXLAN.

        The header is 08, three zeros, the VNI, and one zero. Ref:
        docs/protocol/sleeve.md#vxlan-datagrams.
        """
        vni = to << 12 | SHORT_ID
        header = b"\x08\0\0\0" + vni.to_bytes(3, "big") + b"\0"
        self.vxlan.sendto(header + inner, (self.node_ip, VXLAN_PORT))

    def turn(self) -> None:
        """Send heartbeats if they are due, and read everything that has arrived."""
        if time.monotonic() >= self._beat_at:
            self._beat_at = time.monotonic() + 0.5
            uid = self.uid.to_bytes(8, "big")
            record = NAME.octets + self.node.octets + b"\0\x16" + bytes(14) + uid
            self.sleeve.sendto(NAME.octets + record, (self.node_ip, SLEEVE_PORT))
            length = 14 + BRIDGE_MTU
            beat = bytes(14) + uid + length.to_bytes(2, "big")
            self.send(self.ids[str(self.node)], beat.ljust(length, b"\0"))
        self._receive_tcp()
        self._receive_sleeve()
        self._receive_vxlan()
        time.sleep(0.005)

    def _receive_tcp(self) -> None:
        while data := _receive(self.tcp):
            self.done.frames.feed(data)
        while (body := self.done.frames.next_body()) is not None:
            message = self.done.opener.open(body)
            if message[:1] == bytes((Tag.OVERLAY_CONTROL,)):
                self.received["acks"].append([message[1], message[2]])
            elif message[:1] == bytes((Tag.GOSSIP,)) and b"topology" in message[:20]:
                self._learn_ids(message)

    def _learn_ids(self, message: bytes) -> None:
        envelope = decode_envelope(message[0], message[1:])
        if envelope.channel == CHANNEL:
            for record in decode_update(envelope.data):
                if record.summary.short_id is not None:
                    self.ids[str(record.name)] = record.summary.short_id

    def _receive_sleeve(self) -> None:
        while data := _receive(self.sleeve):
            inner = data[20:]
            if inner[:14] != bytes(14):
                self.frames.append((SLEEVE, inner))
            elif len(inner) == 22:
                self._control(SLEEVE, 1)

    def _receive_vxlan(self) -> None:
        while data := _receive(self.vxlan):
            vni = int.from_bytes(data[4:7], "big")
            if data[:4] != b"\x08\0\0\0" or vni != SHORT_ID << 12 | self.ids[str(self.node)]:
                self.received["stray"] = data[:8].hex()
            elif data[8:22] == bytes(14):
                self.heartbeats.append(data[8:])
                self._control(FASTDP, 0)
            else:
                self.frames.append((FASTDP, data[8:]))

    def _control(self, overlay: int, kind: int) -> None:
        if (reported := self.received.setdefault("told", [])).count([overlay, kind]) == 0:
            reported.append([overlay, kind])
            self.say(bytes((Tag.OVERLAY_CONTROL, overlay, kind)))

    def wait(self, what: str, kind: int, at: int, wanted: bytes) -> bytes:
        """Wait for a frame for our container; return it, or zeros if none comes.

        It has the Ethernet type ``kind``, and ``wanted`` at the offset ``at``.
        """
        limit = time.monotonic() + PATIENCE_S
        while time.monotonic() < limit:
            self.turn()
            for overlay, found in self.frames:
                is_ours = found[:6] == MAC and found[12:14] == kind.to_bytes(2, "big")
                if is_ours and found[at : at + len(wanted)] == wanted:
                    self.received[what] = overlay
                    self.frames.clear()
                    return found
        self.received[what] = None
        return bytes(64)


def _udp(port: int) -> socket.socket:
    made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    made.bind(("", port))
    return made


def _receive(from_: socket.socket) -> bytes:
    try:
        return from_.recv(70_000)
    except BlockingIOError:
        return b""


def arp_request(target: str) -> bytes:
    """Return a broadcast ARP request for the MAC address of ``target``."""
    ends = MAC + _octets(ADDRESS) + bytes(6) + _octets(target)
    return b"\xff" * 6 + MAC + b"\x08\x06" + bytes.fromhex("0001080006040001") + ends


def ping(mac: bytes, target: str, number: int) -> bytes:
    """Return an ICMP echo request."""
    body = struct.pack("!BBHHH", 8, 0, 0, 0x7777, number) + b"by the specification"
    body = body[:2] + _checksum(body) + body[4:]
    head = struct.pack("!BBHHHBBH", 0x45, 0, 20 + len(body), 1, 0x4000, 64, 1, 0)
    head += _octets(ADDRESS) + _octets(target)
    return mac + MAC + b"\x08\0" + head[:10] + _checksum(head) + head[12:] + body


def _octets(address: str) -> bytes:
    return ipaddress.IPv4Address(address).packed


def _checksum(data: bytes) -> bytes:
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    total = (total & 0xFFFF) + (total >> 16)
    return (~(total + (total >> 16)) & 0xFFFF).to_bytes(2, "big")


def find_mac(router: ConnectionToRealNode, target: str) -> bytes:
    """Ask for a MAC address until there is a response; return zeros if there is none."""
    limit = time.monotonic() + PATIENCE_S
    while time.monotonic() < limit:
        router.send(router.ids[str(router.node)], arp_request(target))  # it names the next hop
        for _ in range(100):
            router.turn()
            for _, found in router.frames:
                if (
                    found[:6] == MAC
                    and found[12:14] == b"\x08\x06"
                    and found[28:32] == _octets(target)
                ):
                    return found[22:28]
    return bytes(6)


def main(node_ip: str, near: str, far: str) -> None:
    """Join the mesh, exchange frames, and print what arrived."""
    router = ConnectionToRealNode(node_ip)
    limit = time.monotonic() + PATIENCE_S
    while len(router.received["acks"]) < 2 and time.monotonic() < limit:
        router.turn()
    router.gossip()
    node_id = router.ids[str(router.node)]
    mac = find_mac(router, near)
    router.send(node_id, ping(mac, near, 1))
    router.wait("near", 0x0800, 34, b"\0\0")
    mac = find_mac(router, far)
    others = [
        each for name, each in router.ids.items() if name not in (str(NAME), str(router.node))
    ]
    router.send(others[0] if others else node_id, ping(mac, far, 2))
    router.wait("far", 0x0800, 34, b"\0\0")
    beat = router.heartbeats[0] if router.heartbeats else bytes(24)
    router.received["uid_ok"] = beat[14:22] == router.uid.to_bytes(8, "big")
    router.received["length_ok"] = int.from_bytes(beat[22:24], "big") == len(beat)
    sys.stdout.write(json.dumps(router.received))


if __name__ == "__main__":
    main(*sys.argv[1:])
