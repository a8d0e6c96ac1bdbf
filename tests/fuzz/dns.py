"""Fuzz targets for DNS.

After any gossip, the table must be one that other nodes accept. Any query must get a reply.
"""

from __future__ import annotations

import random
from contextlib import suppress
from ipaddress import ip_address, ip_network

import dns.exception
import dns.message
import dns.name

from tests.fuzz.source import Source
from weftnet.base.ip import Family
from weftnet.base.names import PeerName
from weftnet.linux.packet_filter.packet_queue import decode_queued
from weftnet.mesh.gossip.dns_wire import NEW, Name
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers
from weftnet.nameserver.catch_up import CatchUpChannel
from weftnet.nameserver.channel import NameChannel
from weftnet.nameserver.directory import Directory, Membership, Runtime, Scope
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.embedded import addresses_in
from weftnet.nameserver.exchange import UpstreamExchange, question_of
from weftnet.nameserver.hosts import NamedHost
from weftnet.nameserver.responder import DATAGRAM_LEN_MAX, Responder, ScopedResponder
from weftnet.nameserver.table import NameTable
from weftnet.nameserver.wire import WIRE4, WIRE6, Wire, encode_request
from weftnet.policy.domains.responses import decode_response
from weftnet.policy.domains.transport import Packet, Reassembler, decode_packet

NOW = 1_600_000_000
#: The peers of the vectors, and this router.
PEERS = [PeerName.parse(f"ce:0{number}::{number}") for number in (1, 2, 3)]
MAPPED = 0xFD00_0032 << 96 | 0x0A200000
DOMAIN = dns.name.from_text("weave.local.")


def channel(ourself: PeerName, wire: Wire) -> NameChannel:
    """Return the names of a router that knows all peers."""
    peers = Peers(Peer(ourself), random.Random(1))
    for name in PEERS:
        if name != ourself:
            peers.acquire_or_add(Peer(name))
    if wire is WIRE6:
        return CatchUpChannel(peers, lambda: NOW, lambda: None, lambda peer: peer, has_prefix=True)
    return NameChannel(peers, lambda: NOW, lambda: None)


def dns_gossip6(data: bytes) -> None:
    """Do as :func:`dns_gossip` on the channel of IPv6."""
    dns_gossip(data, WIRE6)


def dns_gossip(data: bytes, wire: Wire = WIRE4) -> None:
    """Gossip, broadcasts and unicasts in blocks, each after a byte that says which."""
    ours, theirs = channel(PEERS[0], wire), channel(PEERS[1], wire)
    ours.add("web.weave.local.", "c", ours.table.numbers[1])
    source = Source(data)
    while source.left > 0:
        kind, message = source.byte(), source.block()
        if kind & 1:
            ours.on_broadcast(PEERS[kind % 3], message, 0.0)
        elif kind & 2:
            ours.on_unicast(PEERS[kind % 3], message, 0.0)
        else:
            ours.on_gossip(message, 0.0)
    for _, response in ours.take_unicasts() if isinstance(ours, CatchUpChannel) else ():
        wire.decode(response)
    own = ours.table.own()
    assert {name.container for name in own} == {"c"}, "nobody else writes for this router"
    gossip = ours.complete()
    assert gossip is not None
    for payload in gossip.encode():
        _, entries = wire.decode(payload)
        spellings = {(name.hostname.lower(), *name[1:]) for name, _ in entries}
        assert len(spellings) == len(entries)
        theirs.on_gossip(payload, 0.0)
        others = [(name, state) for name, state in entries if name.origin != int(PEERS[1])]
        assert all(theirs.table.state(name) == state for name, state in others)


def dns_query(data: bytes) -> None:
    """Take the bytes as a query, and as the reply of another server."""
    tables = [NameTable(int(PEERS[0]), family) for family in Family]
    for table, first in zip(tables, (0x0A200000, MAPPED), strict=True):
        names = [Name("web.weave.local.", int(PEERS[1]), "c", first + at) for at in range(60)]
        table.merge([(name, NEW) for name in names], NOW)
    hosts = [NamedHost(int(PEERS[1]), "h2.host", (0xC0000202,))]
    directory = Directory(tables, Domain(), lambda: hosts)
    responder = Responder(directory, 1, random.Random(1))
    for tcp in (False, True):
        reply = responder.respond(data, tcp=tcp)
        if reply:
            assert reply[:2] == data[:2]
            assert tcp or len(reply) <= DATAGRAM_LEN_MAX
            dns.message.from_wire(reply)
    again = responder.cached(data)
    assert again is None or len(again) == len(responder.respond(data) or b"")
    members = (Membership("weave", (ip_network("10.32.0.0/12"),)),)
    for runtime in Runtime:
        scope = Scope(members, runtime, forwards=False)
        scoped = ScopedResponder(directory, scope, 1, random.Random(1))
        assert scoped.respond(data) is not None
    addresses_in(data)
    question_of(data)
    query = dns.message.make_query("www.example.org.", "A").to_wire()
    exchange = UpstreamExchange(query, ["192.0.2.1"], 0.0, 1.0)
    exchange.next_server(0.0)
    exchange.handle_response("192.0.2.1", data, 0.1)
    exchange.next_server(2.0)
    assert exchange.response is not None
    assert exchange.response[:2] == query[:2]


def dns_response(data: bytes) -> None:
    """Take the bytes as a response to a pod, and as everything that wraps one."""
    for each in (data, *(queued.data for queued in decode_queued(data))):
        if (packet := decode_packet(each)) is not None:
            Reassembler().handle(packet, 0.0)
    if (found := decode_response(data)) is not None:
        with suppress(dns.exception.DNSException):  # it also reads records that we skip
            message = dns.message.from_wire(data)
            assert message.question[0].name == dns.name.from_text(found.name)
            assert found.ttls_s.keys() <= {str(one) for each in message.answer for one in each}
    stream = data[:4096]
    whole = _messages([(0, stream)])
    pieces = [(at, stream[at : at + 150]) for at in range(0, len(stream), 100)]
    assert _messages(pieces) == _messages(pieces[::-1]) == whole


def _messages(segments: list[tuple[int, bytes]]) -> list[bytes]:
    """Return the messages in segments at these offsets; the sequence numbers wrap around."""
    ends, first, reassembler = (("192.0.2.53", 53), ("10.32.0.1", 4000)), 2**32 - 200, Reassembler()
    reassembler.handle(Packet(*ends, b"", first - 1, flags=2), 0.0)
    packets = (Packet(*ends, payload, (first + at) % 2**32) for at, payload in segments)
    return [message for each in packets for message in reassembler.handle(each, 0.0)]


def one_message(wire: Wire = WIRE4, address: int = 1) -> bytes:
    """Return a message with a name of each peer."""
    entries = [(Name("a.weave.local.", int(peer), "c", address), NEW) for peer in PEERS]
    return wire.encode_message(NOW, wire.encode_entries(entries))


def ipv6_seeds() -> list[tuple[str, str, bytes]]:
    """Return target, name and message of the seeds about IPv6."""
    reverse = f"{ip_address(MAPPED).reverse_pointer}."
    return [
        ("dns_gossip6", "entries", one_message(WIRE6, MAPPED)),
        ("dns_gossip6", "request", encode_request({int(peer): bytes(16) for peer in PEERS})),
        ("dns_query", "aaaa", dns.message.make_query("web", "AAAA", id=1).to_wire()),
        ("dns_query", "ip6_arpa", dns.message.make_query(reverse, "PTR", id=1).to_wire()),
    ]
