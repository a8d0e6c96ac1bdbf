"""Simulated neighbours that need little CPU, for measuring one real node in a large mesh.

    python -m bench.mesh.crowd NODE_NAME NODE_IP PEERS PASSWORD_FILE {part|complete|thin}

The program runs in the node's network namespace, where each neighbour has its own address on the
loopback device. Each neighbour connects to the node over TCP with the password. It answers MTU
tests, and exchanges heartbeats and echoes as an idle Weftnet node does. It gossips as often as in a
real mesh in which nothing changes. The neighbours do not know each other. PEERS includes the node.

With ``part`` or ``complete``, the mesh is full. The neighbours then gossip a part of the topology,
as Weftnet does, or the complete topology, as Weave Net does. With ``thin``, most peers exist only
in the gossip, which also includes the IPAM ring. In that mode the first SIGUSR1 adds DNS names, and
each further SIGUSR1 changes a record.

The program prints ``ready`` on standard error once it has sent the node the whole state. Twice a
second it prints the number of bytes sent so far on standard output. It runs until it is killed, or
until the node closes a connection.

Ref: docs/protocol/mesh.md#handshake, docs/protocol/mesh.md#messages,
docs/protocol/mesh.md#sending-gossip; docs/protocol/sleeve.md#datagrams,
docs/protocol/sleeve.md#special-frames; docs/protocol/echoes.md.
"""

from __future__ import annotations

import itertools
import math
import random
import signal
import socket
import sys
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Final

import anyio
import msgspec
from anyio.abc import SocketStream, UDPSocket

from bench.mesh.prepared import PORT, PreparedMesh
from tests.crypto.session import SleeveSession
from weftnet.base.names import PeerName
from weftnet.base.timers import last_tick
from weftnet.contract.features import Feature
from weftnet.ipam.options import CHANNEL as RING
from weftnet.mesh.connection.connection import HEARTBEAT_S
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.framing import frame
from weftnet.mesh.connection.intro import Intro, IntroDone
from weftnet.mesh.connection.protocol import Envelope, Tag, encode_envelope
from weftnet.mesh.gossip import dns_wire, peer_info
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S
from weftnet.mesh.gossip.gossip_router import ROUND_BYTES
from weftnet.mesh.gossip.topology_gossip import PART_RECORDS
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.topology import CHANNEL, encode_update
from weftnet.router.connections.forwarder import FAST_HEARTBEAT_S, SLOW_HEARTBEAT_S, TICK_S

_HEARTBEAT_LEN: Final = 22
_FRAG_TEST_LEN: Final = 60001
_HEARTBEAT_ACK, _FRAGMENTS_ACK, _MTU_ACK = 1, 2, 3
_ETH_LEN: Final = 14
_RECORD_HEAD: Final = 14
_ECHO_LEN: Final = 32
_ECHO_REQUEST, _ECHO_RESPONSE = 16, 17
#: The intervals of echo requests on an idle link of a thin mesh, and of a full one.
_ECHO_THIN_S, _ECHO_FULL_S = 0.5, 30.0


class IdleNeighbour:
    """A neighbour that only keeps its connection to the node alive."""

    def __init__(self, number: int, mesh: PreparedMesh, password: bytes, echo_s: float) -> None:
        self.number = number
        #: The payload of TCP and UDP that the node has been sent.
        self.bytes_sent = 0
        self._record = mesh.record(number)
        self._address = mesh.addresses[number]
        self._node, self._node_ip = mesh.names[0], mesh.addresses[0]
        self._password = password
        self._echo_s = echo_s
        self._done: IntroDone | None = None
        self._uid = 0
        self._reported = False
        self._sent_at = anyio.current_time()
        self._session: SleeveSession | None = None
        self._out: SocketStream | None = None
        self._sending = anyio.Lock()
        self._sending_datagram = anyio.Lock()
        self.established = anyio.Event()

    async def run(self) -> None:
        """Connect to the node and serve the connection.

        Raises:
            ConnectionError: the node has closed the connection.
        """
        own, peer = self._address, self._record
        extra: dict[str, str] = {Feature.CIPHERS: "secretbox", Feature.ECHO: "true"}
        features = Features(
            peer.name, peer.nick, peer.uid, 7, peer.short_id, False, ("sleeve",), extra
        )
        intro = Intro(features, outbound=True, password=self._password)
        stream = await anyio.connect_tcp(self._node_ip, PORT, local_host=own)
        udp = await anyio.create_udp_socket(
            family=socket.AF_INET, local_host=own, local_port=PORT, reuse_port=False
        )
        async with stream, udp, anyio.create_task_group() as tasks:
            self._out = stream
            await stream.send(intro.bytes_to_send())
            while self._done is None:
                self._done = intro.receive(await stream.receive())
                if said := intro.bytes_to_send():
                    await stream.send(said)
            self._uid = features.conn_id ^ self._done.features.conn_id
            if self._done.key is None:
                raise RuntimeError("the node has no password")
            self._session = SleeveSession(self._done.key, outbound=True)
            tasks.start_soon(self._receive_datagrams, udp)
            tasks.start_soon(self._heartbeats, udp)
            tasks.start_soon(self._request_echoes, udp)
            tasks.start_soon(self._tcp_heartbeats)
            await self._receive_messages(stream)
            raise ConnectionError(f"the node has closed its connection to {own}")

    async def send(self, message: bytes) -> None:
        """Send a message over TCP."""
        if self._done is not None and self._out is not None:
            async with self._sending:
                data = frame(self._done.sealer.seal(message))
                self.bytes_sent += len(data)
                self._sent_at = anyio.current_time()
                await self._out.send(data)

    async def gossip(self, channel: str, data: bytes) -> None:
        """Send the state of a channel."""
        await self.forward(Tag.GOSSIP, Envelope(channel, self._record.name, data))

    async def forward(self, tag: Tag, envelope: Envelope) -> None:
        """Send a gossip message of any peer."""
        await self.send(bytes((tag,)) + encode_envelope(envelope))

    async def _receive_messages(self, stream: SocketStream) -> None:
        if (done := self._done) is None:
            return
        while True:
            while (body := done.frames.next_body()) is not None:
                message = done.opener.open(body)
                control = message[:1] == bytes((Tag.OVERLAY_CONTROL,))
                if control and message[2] == _HEARTBEAT_ACK:
                    self.established.set()
            try:
                done.frames.feed(await stream.receive())
            except anyio.EndOfStream, anyio.BrokenResourceError:
                return

    async def _tcp_heartbeats(self) -> None:
        while True:
            await anyio.sleep_until(self._sent_at + HEARTBEAT_S)
            if anyio.current_time() >= self._sent_at + HEARTBEAT_S:
                await self.send(bytes((Tag.HEARTBEAT,)))

    async def _heartbeats(self, udp: UDPSocket) -> None:
        heartbeat = bytes(_ETH_LEN) + self._uid.to_bytes(8, "big")
        while True:
            await self._send_special(udp, heartbeat)
            if self.established.is_set():
                now = time.time()
                # a loop's timer may fire a little early
                await anyio.sleep(last_tick(now + SLOW_HEARTBEAT_S + 0.01, TICK_S) - now)
            else:
                await anyio.sleep(FAST_HEARTBEAT_S)

    async def _request_echoes(self, udp: UDPSocket) -> None:
        request = bytes(_ETH_LEN) + self._uid.to_bytes(8, "big") + bytes((_ECHO_REQUEST,))
        await self.established.wait()
        while True:
            await self._send_special(udp, request.ljust(_ECHO_LEN, b"\0"))
            await anyio.sleep(self._echo_s)

    async def _answer_echo(self, udp: UDPSocket, echo: bytes) -> None:
        head, kind, rest = echo[:_HEARTBEAT_LEN], echo[_HEARTBEAT_LEN], echo[_HEARTBEAT_LEN + 1 :]
        if kind == _ECHO_REQUEST:
            await self._send_special(udp, head + bytes((_ECHO_RESPONSE,)) + rest)

    async def _send_special(self, udp: UDPSocket, body: bytes) -> None:
        if self._session is not None:
            own = self._record.name.octets
            record = own + self._node.octets + len(body).to_bytes(2, "big") + body
            datagram = self._session.seal(own, record, df=True)
            self.bytes_sent += len(datagram)
            async with self._sending_datagram:
                await udp.sendto(datagram, self._node_ip, PORT)

    async def _receive_datagrams(self, udp: UDPSocket) -> None:
        async for datagram, _ in udp:
            if self._session is None:
                return
            _, opened = self._session.open(datagram)
            length = int.from_bytes(opened[12:14], "big")
            if any(opened[_RECORD_HEAD : _RECORD_HEAD + _ETH_LEN]):
                continue  # a container's frame
            if length == _HEARTBEAT_LEN:
                if not self._reported:
                    self._reported = True
                    await self._control(_HEARTBEAT_ACK)
            elif length == _ECHO_LEN:
                await self._answer_echo(udp, opened[_RECORD_HEAD:])
            elif length == _FRAG_TEST_LEN:
                await self._control(_FRAGMENTS_ACK)
            else:
                await self._control(_MTU_ACK, (length - _ETH_LEN).to_bytes(2, "big"))

    async def _control(self, kind: int, data: bytes = b"") -> None:
        await self.send(bytes((Tag.OVERLAY_CONTROL, 0, kind)) + data)


def _senders(crowd: list[IdleNeighbour], mesh: PreparedMesh) -> int:
    """Return the number of neighbours that choose the node for their gossip in an interval."""
    return min(len(crowd), math.floor(2 * math.log2(len(mesh.names))))


async def _gossip_topology(
    crowd: list[IdleNeighbour], mesh: PreparedMesh, records: list[Peer], how: str
) -> None:
    rng, senders = random.Random(len(crowd)), _senders(crowd, mesh)
    length = len(records) if how == "complete" else min(len(records), PART_RECORDS)
    while True:
        for neighbour in rng.sample(crowd, senders):
            first = rng.randrange(len(records))
            part = {(first + step) % len(records) for step in range(length)}
            part.add(neighbour.number - 1)
            await neighbour.gossip(CHANNEL, encode_update(records[each] for each in part))
            await anyio.sleep(GOSSIP_INTERVAL_S / senders)


async def _gossip_ring(crowd: list[IdleNeighbour], mesh: PreparedMesh) -> None:
    """Send the ring as often as it arrives on average."""
    for neighbour in itertools.cycle(crowd):
        ring = mesh.ring(neighbour.number)
        await neighbour.gossip(RING, ring)
        await anyio.sleep(GOSSIP_INTERVAL_S / min(_senders(crowd, mesh), ROUND_BYTES / len(ring)))


async def _send_directory(neighbour: IdleNeighbour, mesh: PreparedMesh) -> None:
    """Respond to the node's request for what all peers say about themselves."""
    infos = [msgspec.Raw(mesh.info(number)) for number in range(1, len(mesh.names))]
    for first in range(0, len(infos), peer_info.RECORDS_MAX):
        part = tuple(infos[first : first + peer_info.RECORDS_MAX])
        data = peer_info.Message(part, all=True).encode()
        envelope = Envelope(peer_info.CHANNEL, mesh.names[neighbour.number], data, mesh.names[0])
        await neighbour.forward(Tag.GOSSIP_UNICAST, envelope)


async def _change_on_signal(crowd: list[IdleNeighbour], mesh: PreparedMesh) -> None:
    """Have a neighbour lose and regain a connection in turn, which changes many routes.

    All neighbours send the record. A broadcast follows, for which the node needs routes too.
    """
    changing, near = crowd[0].number, {0, *mesh.neighbours(0)}
    far = next(each for each in mesh.neighbours(changing) if each not in near)
    with anyio.open_signal_receiver(signal.SIGUSR1) as signals:
        await anext(signals)
        await crowd[0].gossip(dns_wire.CHANNEL, mesh.container_names())
        for step in itertools.count(1):
            await anext(signals)
            record = mesh.record(changing, 100 + step, far if step % 2 else None)
            for neighbour in crowd:
                await neighbour.gossip(CHANNEL, encode_update([record]))
            broadcast = Envelope(peer_info.CHANNEL, mesh.names[step], mesh.info(step))
            await crowd[0].forward(Tag.GOSSIP_BROADCAST, broadcast)


async def main(
    mesh: PreparedMesh,
    password: bytes,
    how: str,
    *more: Callable[[list[IdleNeighbour]], Coroutine[None, None, None]],
) -> None:
    """Connect all neighbours, report ``ready``, and gossip and run ``more`` until cancelled."""
    echo_s = _ECHO_THIN_S if how == "thin" else _ECHO_FULL_S
    crowd = [IdleNeighbour(number, mesh, password, echo_s) for number in mesh.neighbours(0)]
    records = [mesh.record(number) for number in range(1, len(mesh.names))]
    topology = encode_update(records)
    async with anyio.create_task_group() as tasks:
        for neighbour in crowd:
            tasks.start_soon(neighbour.run)
            await anyio.sleep(0.06)  # the node limits the rate of connections from one host
        for neighbour in crowd:
            await neighbour.established.wait()
        await crowd[0].gossip(CHANNEL, topology)
        tasks.start_soon(_gossip_topology, crowd, mesh, records, how)
        if how == "thin":
            await _send_directory(crowd[0], mesh)
            tasks.start_soon(_gossip_ring, crowd, mesh)
            tasks.start_soon(_change_on_signal, crowd, mesh)
        for each in more:
            tasks.start_soon(each, crowd)
        print("ready", file=sys.stderr, flush=True)
        while True:
            print(sum(neighbour.bytes_sent for neighbour in crowd), flush=True)
            await anyio.sleep(0.5)


if __name__ == "__main__":
    _, _name, _ip, _peers, _file, _how = sys.argv
    _mesh = PreparedMesh(int(_peers), PeerName.parse(_name), _ip, is_thin=_how == "thin")
    anyio.run(main, _mesh, Path(_file).read_bytes().strip(), _how)
