"""A fuzz target that drives a whole mesh core by a script of up to four neighbours and a clock.

The input holds options, and then operations (:class:`Op`) with their arguments. A neighbour either
completes the handshake with the password and then sends what the script says, or sends raw bytes
from the start.

The script runs twice: once with each delivery in one piece, and once byte by byte. Both runs must
produce the same events, and end with the same topology. The target also parses everything that the
core sends, as a neighbour would.
"""

from __future__ import annotations

import ipaddress
import random
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Final

from tests.fuzz.source import Source, arrivals
from weftnet.base.names import PeerName
from weftnet.mesh import events
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.framing import frame
from weftnet.mesh.connection.intro import Intro, IntroDone
from weftnet.mesh.connection.protocol import (
    GOSSIP_TAGS,
    Envelope,
    Tag,
    decode_envelope,
    encode_envelope,
)
from weftnet.mesh.core import MeshCore
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.topology.topology import CHANNEL, decode_update

PASSWORD: Final = b"fuzzing, not guessing"
OPS_MAX: Final = 60
CONNECTIONS_MAX: Final = 4
CHANNELS: Final = (CHANNEL, "IPAMallocation", "nameserver", "WeftPeers")
NAMES: Final = tuple(PeerName.from_int(0xCE0000000000 + number) for number in range(6))


class Op(IntEnum):
    """The next event; its arguments follow in the input."""

    ACCEPT = 0  #: somebody connects and introduces itself: name, UID, kind
    STRANGER = 1  #: somebody connects and says nothing yet
    DIAL = 2  #: the user wants a peer, it answers
    GOSSIP = 3  #: connection, tag, channel, source; a block of data
    MESSAGE = 4  #: connection; a block that starts with its tag
    RAW = 5  #: connection; a block of bytes out of frame
    TIME = 6  #: in half seconds
    ESTABLISH = 7  #: connection
    END = 8  #: connection


@dataclass(eq=False)
class Neighbour:
    """The other end of one connection."""

    intro: Intro | None
    done: IntroDone | None = None
    opened: int = 0


@dataclass
class ScriptRun:
    """The core under one script. ``single``: deliver byte by byte."""

    single: bool
    core: MeshCore
    now: float = 1000.0
    neighbours: dict[int, Neighbour] = field(default_factory=dict)
    log: list[events.Event] = field(default_factory=list)
    sent: int = 0

    def deliver(self, ident: int, data: bytes) -> None:
        """Bytes of one neighbour."""
        whole, single = arrivals(data)
        for piece in single if self.single else whole:
            self.core.receive(ident, piece, self.now)
        self.settle()

    def settle(self) -> None:
        """Carry out what the core wants; neighbours that introduce themselves answer."""
        busy = True
        while busy:
            busy = False
            for event in self.core.take_events():
                busy = True
                self.act(event)
            for ident in list(self.core.ready()):
                busy = True
                self.take_output(ident, self.core.bytes_to_send(ident, self.now))

    def act(self, event: events.Event) -> None:
        """Note an event, less what differs in each run; nobody answers a dial of the core's own."""
        if isinstance(event, events.ConnectionAdded):
            event = replace(event, key=None, transcript=b"")
        elif isinstance(event, events.Close):
            # an introduction with a password begins with a key that is new in each run
            event = replace(event, final_bytes=bytes(len(event.final_bytes)))
        self.log.append(event)
        if isinstance(event, events.Close):
            self.neighbours.pop(event.conn, None)
        elif isinstance(event, events.Dial):
            self.core.dial_failed(event.conn, "connection refused", self.now)

    def take_output(self, ident: int, data: bytes) -> None:
        """Read what the core says as a peer has to, to the last byte."""
        self.sent += len(data)
        neighbour = self.neighbours.get(ident)
        if neighbour is None or neighbour.intro is None:
            return
        if neighbour.done is None:
            neighbour.done = neighbour.intro.receive(data)
            if answer := neighbour.intro.bytes_to_send():
                self.deliver(ident, answer)
        else:
            neighbour.done.frames.feed(data)
        if (done := neighbour.done) is None:
            return
        while (body := done.frames.next_body()) is not None:
            message = done.opener.open(body)
            if message[0] in GOSSIP_TAGS:
                envelope = decode_envelope(message[0], message[1:])
                # a unicast for somebody else is relayed unread
                if envelope.channel == CHANNEL and envelope.destination is None:
                    for record in decode_update(envelope.data):
                        record.connections()
        assert done.frames.pending == 0

    def say(self, ident: int, message: bytes) -> None:
        """Send a message as an introduced neighbour; do nothing for any other connection."""
        neighbour = self.neighbours.get(ident)
        if neighbour is not None and neighbour.done is not None:
            self.deliver(ident, frame(neighbour.done.sealer.seal(message)))

    def pass_time(self, until: float) -> None:
        """All deadlines up to then."""
        while (deadline := self.core.next_deadline()) is not None and deadline <= until:
            self.now = max(self.now, deadline)
            self.core.timeout(self.now)
            self.settle()
        self.now = until


def _features(source: Source) -> Features:
    """Make the features of a neighbour: name and UID may be ours, overlays may be missing."""
    name = NAMES[source.byte() % len(NAMES)]
    kind = source.byte()
    overlays = (("sleeve",), ("fastdp", "sleeve"), (), ("fastdp",))[kind & 3]
    return Features(
        name, "host", 1 + (kind >> 2 & 3), source.byte(), kind, bool(kind & 64), overlays
    )


def _start(run: ScriptRun, ident: int, intro: Intro | None) -> None:
    run.neighbours[ident] = Neighbour(intro)
    run.settle()
    if intro is not None:
        run.deliver(ident, intro.bytes_to_send())


def _operate(run: ScriptRun, op: Op, source: Source, password: bytes | None) -> None:
    if op in (Op.ACCEPT, Op.STRANGER) and len(run.neighbours) < CONNECTIONS_MAX:
        ident = run.core.accepted(f"10.0.{len(run.log) % 250}.{source.byte() & 3}:40000", run.now)
        intro = None
        if op is Op.ACCEPT:
            intro = Intro(_features(source), outbound=True, password=password)
        _start(run, ident, intro)
    elif op is Op.DIAL and len(run.neighbours) < CONNECTIONS_MAX:
        addr = f"10.1.0.{source.byte() & 7}"
        run.core.connect([ConfiguredPeer(addr, addr)], run.now)
        run.core.timeout(run.now)
        features = _features(source)
        for event in run.core.take_events():
            if isinstance(event, events.Dial) and event.addr.startswith(addr):
                run.log.append(event)
                run.core.dialled(event.conn, event.addr, run.now)
                _start(run, event.conn, Intro(features, outbound=False, password=password))
            else:
                run.act(event)
    elif op is Op.TIME:
        run.pass_time(run.now + source.byte() / 2)
    elif run.neighbours:
        idents = sorted(run.neighbours)
        _talk(run, op, idents[source.byte() % len(idents)], source)


def _talk(run: ScriptRun, op: Op, ident: int, source: Source) -> None:
    if op is Op.GOSSIP:
        tag = Tag.GOSSIP + source.byte() % 3
        channel = CHANNELS[source.byte() % len(CHANNELS)]
        names = [NAMES[source.byte() % len(NAMES)] for _ in range(2)]
        to = names[1] if tag == Tag.GOSSIP_UNICAST else None
        envelope = Envelope(channel, names[0], source.block(), to)
        run.say(ident, bytes((tag,)) + encode_envelope(envelope))
    elif op is Op.MESSAGE:
        run.say(ident, source.block())
    elif op is Op.RAW:
        run.deliver(ident, source.block())
    elif op is Op.ESTABLISH:
        run.core.overlay_established(ident, run.now)
        run.settle()
    elif op is Op.END:
        run.core.closed(ident, run.now)
        run.settle()


def play(data: bytes, *, single: bool) -> object:
    """Run the script: everything that can be compared."""
    source = Source(data)
    choice = source.byte()
    password = PASSWORD if choice & 1 else None
    subnets = (ipaddress.IPv4Network("10.0.0.0/8"),) if choice & 2 else ()
    options = MeshOptions(
        NAMES[0],
        "ours",
        1,
        password=password,
        conn_limit=2 if choice & 4 else 200,
        discovery=not choice & 8,
        trusted_subnets=subnets,
    )
    run = ScriptRun(single, MeshCore(options, 1000.0, random.Random(1)))
    if choice & 16:
        run.core.describe(run.now, addresses=(bytes((10, 0, 0, 9)),), port=6783)
    for _ in range(OPS_MAX):
        if not source.left:
            break
        _operate(run, Op(source.byte() % len(Op)), source, password)
    run.pass_time(run.now + 100)
    peers = run.core.peers
    for peer in peers:
        assert peer.name in peers.reachable() or peer.references
    run.core.routes.frame_routes()
    run.core.routes.frame_broadcasts()
    topology = sorted(
        (
            str(peer.name),
            peer.uid,
            peer.version,
            peer.short_id or -1,
            sorted(map(str, peer.connections)),
        )
        for peer in peers
    )
    return run.log, topology, run.sent, run.core.messages_ignored


def core(data: bytes) -> None:
    """Check that the same happens if the bytes arrive at once or one by one."""
    whole, single = play(data, single=False), play(data, single=True)
    assert whole == single, f"in one piece {whole!r}, byte by byte {single!r}"
