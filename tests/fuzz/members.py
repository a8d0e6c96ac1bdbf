"""Fuzz targets for host keys: tokens, the channels WeftMembers and WeftJoin, and the handshake."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from tests.members.hosts import ROOT, KeyedHost, admit, founder, host_of, key_of, revoke
from tests.sim.mesh.net import SimulatedMesh, name_of
from weftnet.members import replication, status
from weftnet.members.member_list import Change
from weftnet.members.records import Admit, InvalidRecordError, Signed, sign
from weftnet.members.relay import Flight, Relay
from weftnet.members.tokens import Token, TokenError
from weftnet.mesh import events
from weftnet.mesh.connection.key_handshake import Hello, new_session

_HEADER = b"weave\x03\x03"


def token(data: bytes) -> None:
    """Look for a token in any text; one that is found can be written again."""
    with suppress(TokenError):
        found = Token.parse(data.decode(errors="replace"))
        assert Token.parse(found.encode()) == found


def members(data: bytes) -> None:
    """Give a node a message, credentials, and a record that its admin has signed."""
    node = KeyedHost(SimulatedMesh(), 1, founder())
    roster = node.roster
    node.replication.on_unicast(name_of(1), data, 0.0)
    node.replication.on_gossip(data, 0.0)
    Relay(node.mesh, lambda: roster, lambda _: None).on_unicast(name_of(1), data, 0.0)
    roster.learn(data, name_of(1), key_of(1).public)
    # only the seeds have a valid signature
    assert set(roster.list.members) <= {(one.name, one.key) for one in map(host_of, (1, 2, 3))}
    signed = Signed(data, key_of(1).sign(b"weftnet members 1" + ROOT.public + data))
    with suppress(InvalidRecordError):
        roster.merge(Change(roster.list.signed_admins, (signed,)))
    with suppress(InvalidRecordError):
        roster.merge(Change(roster.list.signed_admins, (), (signed,)))
    assert roster.list.admin(key_of(1).public)
    assert status.view(roster, node.mesh, (), 0).summary


def key_handshake(data: bytes) -> None:
    """Send a locked node any bytes in place of TLS, or inside it; no connection is added."""
    core = KeyedHost(SimulatedMesh(), 1, founder()).host.core
    ident = core.accepted("192.0.2.9:1000", 0.0)
    core.receive(ident, _HEADER, 0.0)
    if data[:1] == b"\0":
        tls = new_session(key_of("stranger"), client=True)
        core.receive(ident, tls.bytes_to_send(), 0.0)
        tls.receive(bytearray(core.bytes_to_send(ident, 0.0)[len(_HEADER) :]))
        tls.send(data[1:60_000])
        data = tls.bytes_to_send()
    core.receive(ident, data, 0.0)
    assert not any(isinstance(each, events.ConnectionAdded) for each in core.take_events())


def seeds() -> dict[str, dict[str, bytes]]:
    """Return the seeds of each target."""
    admin = founder()
    admit(admin, 2, 3)
    revoke(admin, 3)
    credentials = admin.credentials_of(key_of(2).public)
    admin.merge(admin.with_admin(ROOT, host_of(2)))
    entry = Admit(name_of(4).octets, "host4", key_of(4).public, key_of(1).public, 1)
    messages = {
        "digest": replication.Digest(
            name_of(1).octets, ROOT.public, admin.list.digest, admin.list.extra_digest
        ),
        "have": replication.Have(ROOT.public, b"".join(admin.list.ids())),
        "update": replication.Update(*admin.list.without()),
        "check": replication.Check(2, admin.list.ids()[0]),
        "confirm": replication.Confirm(replication.Check(1)),
        "flight": Flight(1, bytes.fromhex("16030100020100"), "192.0.2.9:1000"),
    }
    addresses = (("192.0.2.1", 6783), ("2001:db8::1", 6783))
    text = Token(key_of(1).public, bytes(16), addresses).encode()
    named = Token(
        key_of(1).public, bytes(16), addresses, True, bytes(8), bytes(4), name_of(1), ("a:1",)
    )
    leave = admin.leave(name_of(1), "host1").extra[0].body
    return {
        "token": {
            "plain": text.encode(),
            "wrapped": f"> `{text[:50]}\n> {text[50:]}`".encode(),
            "named": named.encode().encode(),
        },
        "members": {name: msgspec.msgpack.encode(each) for name, each in messages.items()}
        | {"credentials": credentials, "record": sign(entry, key_of(1), ROOT.public).body}
        | {"leave": leave},
        "key_handshake": {
            "hello": b"\0" + Hello(name_of(2).octets, credentials).encode(),
            "join": b"\0" + Hello(name_of(2).octets, secret=bytes(16), nick="host2").encode(),
            "alert": bytes.fromhex("15030300020228"),
        },
    }
