"""Fuzz targets for each parser of bytes from other nodes.

A parser must either succeed, or raise the error that blames the remote peer. Any other exception,
including a failed assertion, is a finding. Streams are read twice, in one piece and byte by byte,
and both results must be equal.
"""

from __future__ import annotations

import random
from ipaddress import ip_address
from typing import Any

import msgspec

from tests.api import views
from tests.crypto.key_pairs import pair_of
from tests.crypto.session import SleeveSession
from tests.fuzz.source import Source, either_way, error_text
from tests.ipam.shapes import owned_ranges
from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import CryptoError, DecryptError, RemoteProtocolError
from weftnet.base.go import gob
from weftnet.base.names import PeerName
from weftnet.contract import ipc
from weftnet.control.paths import messages as direct_paths
from weftnet.control.ping import frames as ping_frames
from weftnet.control.ping.network import Network
from weftnet.crypto.ciphers import Cipher, choose
from weftnet.crypto.handshake import session_key
from weftnet.crypto.renewal import LIFETIME_S, Renewal
from weftnet.crypto.tcp import TcpOpener, TcpSealer
from weftnet.ipam import wire as ipam_wire
from weftnet.ipam.address import Cidr
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.claim import Claim
from weftnet.ipam.options import AllocatorOptions, KnownPeer, Mode
from weftnet.ipam.store import StoredIpam
from weftnet.linux.packet_filter.packet_log import decode_packets
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.framing import FrameReader
from weftnet.mesh.connection.intro import Intro, IntroDone
from weftnet.mesh.connection.protocol import Tag, decode_envelope, encode_envelope
from weftnet.mesh.endpoints import split_addr
from weftnet.mesh.gossip.detours import decode_detour, encode_detour
from weftnet.mesh.gossip.digests import HashedRecords
from weftnet.mesh.gossip.peer_info import Message as InfoMessage
from weftnet.mesh.gossip.peer_info import Record as InfoRecord
from weftnet.mesh.stream_handshake import HEADER as STREAM_HEADER
from weftnet.mesh.stream_handshake import TICKET_LEN, TicketReader
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.topology import decode_update
from weftnet.policy.knowledge.announcements import decode as decode_pods
from weftnet.policy.knowledge.announcements import decode_confirmation
from weftnet.policy.knowledge.announcements import encode as encode_pods
from weftnet.policy.knowledge.claims import ClaimStore
from weftnet.policy.knowledge.node_records import NodeRecord, only_pods
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.rules.addresses import address_of
from weftnet.policy.watch.wire import Contact, Response
from weftnet.policy.watch.wire import decode as decode_denials

KEY = bytes(range(32))
PASSWORD = b"fuzzing, not guessing"
#: Fixed, so that both readings of a stream meet the same peer.
OURS = pair_of(bytes(range(1, 33)))
THEIRS = pair_of(bytes(range(2, 34)))
US = PeerName.from_int(0xCE0100000001)
FEATURES = Features(US, "host1", 1, 2, 3, False, ("sleeve",))


def nodes(value: Any) -> int:
    """How many values a decoded value is made of."""
    if isinstance(value, dict):
        return 1 + sum(nodes(key) + nodes(item) for key, item in value.items())
    if isinstance(value, list | tuple):
        return 1 + sum(map(nodes, value))
    return 1


def gob_stream(data: bytes) -> None:
    """Check that a gob stream is decoded or refused, with no more output than input."""
    decoder = gob.Decoder(data)
    found = 0
    try:
        while True:
            before = decoder.position
            found += nodes(decoder.next())
            assert decoder.position > before
    except RemoteProtocolError:
        pass
    # names of fields come from the definition, and repeat with every struct
    assert found <= 2 * len(data) + 2


def records(update: bytes) -> list[tuple[Any, Any]]:
    """Return an update as plain values."""
    return [(record.summary, dict(record.connections())) for record in decode_update(update)]


def update(data: bytes) -> None:
    """Check that a topology update is merged as a whole or not at all."""
    try:
        sent = records(data)
    except RemoteProtocolError:
        sent = None
    peers = Peers(Peer(US, "host1", 1), random.Random(1))
    before = (peers.names(), peers.generation, peers.ourself.version)
    try:
        merge = peers.apply_update(data)
    except RemoteProtocolError:
        assert (peers.names(), peers.generation, peers.ourself.version) == before
        return
    # the merge reads fewer lists than we did: those of news alone
    if sent is not None:
        assert merge.names == {summary.name for summary, _ in sent}
    peers.collect()
    names = sorted(peers.names())
    forwarded = records(peers.encode(names))
    assert [summary.name for summary, _ in forwarded] == names
    for summary, connections in forwarded:
        peer = peers.get(summary.name)
        assert peer is not None
        assert (peer.uid, peer.version, peer.short_id) == summary[2:]
        assert dict(peer.connections) == connections


def envelope(data: bytes) -> None:
    """Check that a gossip message stays the same when it is decoded and encoded again."""
    for tag in (Tag.GOSSIP, Tag.GOSSIP_UNICAST, Tag.GOSSIP_BROADCAST):
        try:
            found = decode_envelope(tag, data)
        except RemoteProtocolError:
            continue
        assert decode_envelope(tag, encode_envelope(found)) == found


def frames(data: bytes) -> None:
    """Bodies of a framed stream; no more is kept than one body may have."""
    limit = 300

    def read(pieces: list[bytes]) -> tuple[list[bytes], str]:
        reader = FrameReader(limit)
        bodies: list[bytes] = []
        try:
            for piece in pieces:
                reader.feed(piece)
                while (body := reader.next_body()) is not None:
                    bodies.append(body)
                assert reader.pending <= limit + 4
        except RemoteProtocolError as err:
            return bodies, error_text(err)
        return bodies, ""

    either_way(data, read)


def features(data: bytes) -> None:
    """Check that an accepted feature map stays the same when it is encoded again."""
    pairs = FEATURES.to_map()
    parts = iter(data.decode("utf-8", "replace").split("\0"))
    pairs |= dict(zip(parts, parts, strict=False))
    try:
        found = Features.from_map(pairs)
        choose(pairs.get("WeftCiphers"), pairs.get("Overlays"))
    except RemoteProtocolError:
        return
    assert Features.from_map(found.to_map()) == found
    assert gob.string_map(gob.Decoder(gob.string_map_stream(pairs)).next()) == pairs


def intro(data: bytes) -> None:
    """Check whole introductions, with and without a password."""
    source = Source(data)
    choice = source.byte()
    outbound, encrypted, sealed = bool(choice & 1), bool(choice & 2), bool(choice & 4)
    stream = source.rest()
    if encrypted and sealed:  # a peer that knows the password says what it likes
        sealer = TcpSealer(session_key(THEIRS.private, OURS.public, PASSWORD), not outbound)
        box = sealer.seal(stream)
        head = b"weave\x02\x02\x01" + THEIRS.public
        stream = head + len(box).to_bytes(4, "big") + box

    def read(pieces: list[bytes]) -> object:
        password = PASSWORD if encrypted else None
        ours = Intro(FEATURES, outbound=outbound, password=password, keys=OURS)
        done: IntroDone | None = None
        after: list[bytes] = []
        try:
            for piece in pieces:
                if done is None:
                    done = ours.receive(piece)
                else:
                    done.frames.feed(piece)
                while done is not None and (body := done.frames.next_body()) is not None:
                    after.append(done.opener.open(body))
        except (RemoteProtocolError, CryptoError) as err:
            return error_text(err), after, ours.bytes_to_send(), ours.state
        if done is not None:
            assert (done.key is not None) == encrypted
            return done.features, done.transcript, after, ours.bytes_to_send()
        return error_text(ours.end_of_stream()), ours.bytes_to_send(), ours.state

    either_way(stream, read)


def tcp(data: bytes) -> None:
    """Only what the peer sealed next opens, and only as it was."""
    opener = TcpOpener(KEY, outbound=True)
    try:
        opener.open(data)
    except DecryptError:
        assert opener.counter == 0
    else:
        raise AssertionError("a forged box opened")
    box = bytearray(TcpSealer(KEY, outbound=False).seal(data))
    assert opener.open(bytes(box)) == data
    bit = sum(data) % (8 * len(box))
    box[bit // 8] ^= 1 << bit % 8
    again = TcpOpener(KEY, outbound=True)
    try:
        again.open(bytes(box))
    except DecryptError:
        return
    raise AssertionError("an altered box opened")


def datagram(data: bytes) -> None:
    """Check that sealed datagrams open exactly once, and that no others open."""
    for cipher in (Cipher.SECRETBOX, Cipher.GCM):
        sender = SleeveSession(KEY, True, cipher)
        receiver = SleeveSession(KEY, False, cipher)
        try:
            receiver.open(data)
        except CryptoError:
            pass
        else:
            raise AssertionError("a forged datagram opened")
        records_sent = data[:2000]
        sealed = sender.seal(US.octets, records_sent, df=bool(len(data) & 1))
        assert receiver.open(sealed) == (bool(len(data) & 1), records_sent)
        try:
            receiver.open(sealed)
        except CryptoError:
            continue
        raise AssertionError("a replayed datagram opened")


def control_link(data: bytes) -> None:
    """Check that messages of the control link stay the same when they are encoded again."""

    def read(pieces: list[bytes]) -> tuple[list[bytes], str]:
        reader = ipc.MessageReader()
        bodies: list[bytes] = []
        try:
            for piece in pieces:
                bodies.extend(reader.feed(piece))
        except RemoteProtocolError as err:
            return bodies, error_text(err)
        return bodies, ""

    either_way(data, read)
    for body in (data, *read([data])[0]):
        for decode in (ipc.decode_for_router, ipc.decode_for_control):
            try:
                message = decode(body)
            except RemoteProtocolError:
                continue
            again = ipc.encode(message)
            assert ipc.encode(decode(again[4:])) == again
            repr(message)


def ipam_state(data: bytes) -> None:
    """Check that a state of the address allocation stays the same when it is encoded again."""
    try:
        state = ipam_wire.decode_state(data)
    except RemoteProtocolError:
        return
    assert ipam_wire.decode_state(ipam_wire.encode_state(state)) == state


def ipam_peer(data: bytes) -> None:
    """Unicasts and gossip at an allocator that has a ring: it keeps its addresses, and its order.

    Input: blocks, each a kind (unicast, broadcast, gossip, list of addresses outside the range) and
    a message.
    """
    name, other = PeerName.parse("ce:01::01"), PeerName.parse("ce:02::02")
    options = AllocatorOptions(
        name, "one", 1, Cidr.parse("10.32.0.0/12"), mode=Mode.SEED, seeds=(name, other)
    )
    core = Allocator(options, 0.0, random.Random(1))
    core.restore(StoredIpam(), (), 0.0)
    core.set_topology([KnownPeer(other, "two", 2)], 0.0)
    core.submit(Allocate("held", options.universe), 0.0)
    core.submit(Claim("held", Cidr.parse("10.9.0.1/24")), 0.0)
    source = Source(data)
    now = 0.0
    while source.left > 0:
        kind, message = source.byte() % 4, source.block()
        now += 1.0
        try:
            if kind == 0:
                core.on_unicast(other, message, now)
            elif kind == 1:
                core.on_broadcast(other, message, now)
            elif kind == 3:
                core.outside.on_broadcast(other, message, now)
            else:
                core.on_gossip(message, now)
        except RemoteProtocolError:
            pass
        core.timeout(now)
        if core.take_change() is not None:
            core.committed()
        core.take_events()
        state = core.context.state
        state.ring.check()
        assert state.ring.owned_joined(int(name)) == owned_ranges(state.space)
        assert dict(state.allocations.by_ident()).keys() == {"held"}
        core.status()


def pods(data: bytes) -> None:
    """Read an announcement or a Node's record, whole or not at all, and say it again."""
    decode_confirmation(data)
    if (record := NodeRecord.decode(data)) is not None:
        assert NodeRecord.decode(msgspec.msgpack.encode(record)) == record
        ranges = only_pods([(1, (1, 1 << 31))], {1: record}, parse_plan("fd00:32::/56", "both"))
        assert all(address_of(first) and address_of(last) for first, last in ranges)
    try:
        found = decode_pods(data)
    except RemoteProtocolError:
        return
    if found is not None:
        again = [Attached("", tuple(pod.addresses), pod.key, pod.uid) for pod in found.pods]
        claims = ClaimStore()
        for address, ref, has in found.claims():
            claims.put(address, ref, 0.0, has=has)
        claims.expire(1.0)
        for message in encode_pods(again):
            assert decode_pods(message) is not None


def denials(data: bytes) -> None:
    """Read the content of a message about denials, or a Node's key; each denial can be printed."""
    if (contact := Contact.parse(data.decode(errors="replace"))) is not None:
        assert Contact.parse(str(contact)) == contact
    try:
        found = decode_denials(data)
    except RemoteProtocolError:
        return
    for each in found.denials if isinstance(found, Response) else ():
        assert each.reason in each.text()


def peer_info(data: bytes) -> None:
    """Read a record or a unicast of the channel WeftPeers; each address in it can be dialled."""
    message = InfoMessage.decode(data)
    hashed = HashedRecords()
    for encoded in (data, *map(bytes, message.records if message else ())):
        if (record := InfoRecord.decode(encoded)) is not None:
            assert record.encoded == encoded
            assert InfoRecord.decode(InfoRecord.of(record.info).encoded) is not None
            assert all(map(split_addr, record.addrs))
            assert record.info.prefix.isprintable()
            empty = hashed.sums()
            hashed.set(record.name, record)
            hashed.set(record.name, None)
            assert hashed.sums() == empty
    if message is not None and len(message.buckets) == len(hashed.sums()):
        assert not any(records for _, records in hashed.differing(message.buckets))


def detour(data: bytes) -> None:
    """Read gossip with a source route, which visits no peer twice."""
    if (found := decode_detour(data)) is not None:
        assert encode_detour(*found) == data
        assert 0 < len(set(found[1])) == len(found[1])


def path_offers(data: bytes) -> None:
    """Read a message of the channel WeftPaths; datagrams can be sent to each endpoint in it."""
    message = direct_paths.decode(data)
    if message is not None:
        assert direct_paths.decode(direct_paths.encode(message)) == message
    if isinstance(message, direct_paths.Terms):
        for ip, port in filter(None, map(direct_paths.unpack_endpoint, message.own + message.seen)):
            assert 0 < port < 1 << 16
            assert not ip_address(ip).is_loopback


def packet_log(data: bytes) -> None:
    """Every packet in a datagram of the kernel's log has addresses, whatever its headers say."""
    for packet in decode_packets(data):
        assert ip_address(packet.source).version == ip_address(packet.destination).version


def key_renewal(data: bytes) -> None:
    """Check that messages without our fresh public key neither change the key nor prolong it."""
    source = Source(data)
    end = Renewal.begin(KEY, 0.0, initiates=bool(source.byte() & 1), agreed=True)
    now = 0.0
    while source.left > 0:
        now += 60
        end.timeout(now)
        message = source.block()
        assert len(end.receive(message, now)) in (0, len(message))
        assert (end.current.secret, end.expires_at) == (bytearray(KEY), LIFETIME_S)


def ping(data: bytes) -> None:
    """Check that any hops in a reply make a route that begins and ends here."""
    if (reply := ping_frames.decode(data)) is not None and reply.hops:
        hops = Network(views.node()).path_of(views.THEM, reply.hops).hops
        assert hops[0].source == hops[-1].target == "host1"


def stream_ticket(data: bytes) -> None:
    """Check that a connection's first bytes are a ticket, or reach the mesh unchanged."""
    source, reader, fed, passed = Source(data), TicketReader(), b"", b""
    while source.left > 0 and not reader.ticket:
        piece = source.block()
        fed, passed = fed + piece, passed + reader.feed(piece)
    if reader.ticket:
        assert (fed, passed) == (STREAM_HEADER + reader.ticket, b"")
    elif passed != fed:
        assert not passed
        assert len(fed) < len(STREAM_HEADER) + TICKET_LEN
        assert STREAM_HEADER.startswith(fed[: len(STREAM_HEADER)])
