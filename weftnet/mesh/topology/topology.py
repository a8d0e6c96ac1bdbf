"""The wire format of topology updates: the peers' records and connection lists as one gob stream.

Each peer has a ``peerSummary`` struct and a slice of ``connectionSummary``. The lists are long in a
large mesh, so this module avoids work on them:

- Encoding concatenates the cached bytes of the records. A list is forwarded as it was received.
- Decoding reads a list only if the summary shows that the record is new. Nearly all are known.
- A newer list mostly repeats the previous one, so decoded connections are cached.

Ref: docs/protocol/mesh.md#topology, docs/protocol/mesh.md#merging-updates; vectors
``topology_gossip.json``.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.go import gob
from weftnet.base.names import NAME_LEN, PeerName
from weftnet.mesh.connection.features import SHORT_ID_BITS
from weftnet.mesh.topology.peer import ConnectionRecord, Connections, Peer

CHANNEL: Final = "topology"
ADDR_LEN_MAX: Final = 255
NICK_LEN_MAX: Final = 1024
PEERS_MAX: Final = 16_384

_SUMMARY, _LIST, _CONNECTION = range(gob.FIRST_TYPE_ID, gob.FIRST_TYPE_ID + 3)
_SUMMARY_FIELDS: Final = (
    ("NameByte", gob.BYTES),
    ("NickName", gob.STRING),
    ("UID", gob.UINT),
    ("Version", gob.UINT),
    ("ShortID", gob.UINT),
    ("HasShortID", gob.BOOL),
)
_SUMMARY_TYPE: Final = gob.define_struct(_SUMMARY, "peerSummary", _SUMMARY_FIELDS)
_CONNECTION_FIELDS: Final = (
    ("NameByte", gob.BYTES),
    ("RemoteTCPAddr", gob.STRING),
    ("Outbound", gob.BOOL),
    ("Established", gob.BOOL),
)
_LIST_TYPES: Final = gob.define_slice(_LIST, _CONNECTION) + gob.define_struct(
    _CONNECTION, "connectionSummary", _CONNECTION_FIELDS
)
#: The usual encoding of a connection: the name, the address with its length, the flags, the end.
_USUAL_CONNECTION: Final = re.compile(
    rb"\x01\x06.{6}\x01[\x01-\x7f][ -~]{1,127}+(?:\x01\x01\x01\x01|[\x01\x02]\x01|)\x00", re.DOTALL
)
_ADDR_OFFSET: Final = 4 + NAME_LEN
#: The bytes after the address, and what they mean: outbound, established.
_FLAGS: Final = {
    b"\0": (False, False),
    b"\1\1\0": (True, False),
    b"\2\1\0": (False, True),
    b"\1\1\1\1\0": (True, True),
}
#: The size of the cache of connections, which suffices for a full mesh of 120 peers.
_CACHED_CONNECTIONS: Final = 8192
_TRUE: Final = gob.encode_uint(1)


class Summary(NamedTuple):
    """The first part of a record. ``short_id`` is None for a peer without one."""

    name: PeerName
    nick: str
    uid: int
    version: int
    short_id: int | None


#: The last summary of each peer, encoded and decoded. In a stable mesh, the same summaries arrive
#: again and again. The key is the first encoded field, which contains the peer's name.
_summaries: dict[bytes, tuple[bytes, Summary]] = {}
_KEY_LEN: Final = 2 + NAME_LEN
_SUMMARY_LEN_MAX: Final = 512


class PeerRecord(msgspec.Struct):
    """The record of one peer in an update; :meth:`connections` decodes its list."""

    summary: Summary
    stream: gob.Decoder
    raw_list: gob.RawValue
    #: The encoded list, if :meth:`connections` has found it in the form that this node would write.
    encoded: bytes | None = None

    @property
    def name(self) -> PeerName:
        """The name of the peer that the record describes."""
        return self.summary.name

    def connections(self, known: Peer | None = None) -> Connections:
        """Decode the connection list, and return the connections by the remote peer's name.

        ``known`` is the peer's previous record, if there is one.

        Raises:
            RemoteProtocolError: the value is not a connection list.
        """
        body = self.stream.slice_body(self.raw_list, _CONNECTION_FIELDS)
        if body is not None:
            usual = _read_extended_list(body, known) or _read_usual_list(body)
            if usual is not None:
                self.encoded = gob.message(_LIST, body)
                return usual
        listed = self.stream.resolve(self.raw_list)
        if not isinstance(listed, list):
            raise gob.GobError("gob: expected a list of connections")
        found: dict[PeerName, ConnectionRecord] = {}
        for item in listed:
            remote = shared_name(_field(item, "NameByte", b""))
            addr, outbound = _field(item, "RemoteTCPAddr", ""), _field(item, "Outbound", False)
            if len(addr) > ADDR_LEN_MAX:
                raise RemoteProtocolError("topology: connection address too long")
            found[remote] = ConnectionRecord(
                remote,
                _shared(addr) if outbound else addr,  # Only listening addresses recur.
                outbound,
                _field(item, "Established", False),
            )
        return found


def _read_extended_list(body: bytes, known: Peer | None) -> Connections | None:
    """Decode a list that appends one connection to the known list; return None for any other."""
    if known is None or known.encoded is None or len(body) <= len(known.encoded):
        return None
    count = len(known.connections)
    start = gob.Decoder(known.encoded).next_raw().start + 1 + len(gob.encode_uint(count))
    head = b"\0" + gob.encode_uint(count + 1) + known.encoded[start:]
    if not body.startswith(head) or not _USUAL_CONNECTION.fullmatch(body, len(head)):
        return None
    added = _read_usual_connection(body[len(head) :])
    if added is None or added.remote in known.connections:
        return None
    return {**known.connections, added.remote: added}


def _read_usual_list(body: bytes) -> Connections | None:
    """Decode a connection list; return None if it needs the general decoder."""
    items = _USUAL_CONNECTION.findall(body)
    if body != b"\0" + gob.encode_uint(len(items)) + b"".join(items):
        return None
    found = {each.remote: each for each in map(_read_usual_connection, items) if each is not None}
    return found if len(found) == len(items) else None


@functools.lru_cache(maxsize=_CACHED_CONNECTIONS)
def _read_usual_connection(item: bytes) -> ConnectionRecord | None:
    end = _ADDR_OFFSET + item[_ADDR_OFFSET - 1]
    if (flags := _FLAGS.get(item[end:])) is None:
        return None
    addr = item[_ADDR_OFFSET:end].decode()
    return ConnectionRecord(
        shared_name(item[2:_KEY_LEN]), _shared(addr) if flags[0] else addr, *flags
    )


def encode_update(peers: Iterable[Peer]) -> bytes:
    """Encode an update about ``peers`` in their order; without peers it is empty."""
    parts: list[bytes] = []
    for peer in peers:
        summary, listed = _encode_record(peer)
        if not parts:
            parts += (_SUMMARY_TYPE, summary, _LIST_TYPES, listed)
        else:
            parts += (summary, listed)
    return b"".join(parts)


def _encode_record(peer: Peer) -> tuple[bytes, bytes]:
    key = (peer.nick, peer.uid, peer.version, peer.short_id)
    if peer.encoded_summary is None or peer.encoded_summary[0] != key:
        fields = gob.encode_fields(
            (
                gob.encode_bytes(peer.name.octets),
                gob.encode_string(peer.nick) if peer.nick else None,
                gob.encode_uint(peer.uid) if peer.uid else None,
                gob.encode_uint(peer.version) if peer.version else None,
                gob.encode_uint(peer.short_id) if peer.short_id else None,
                _TRUE if peer.short_id is not None else None,
            )
        )
        peer.encoded_summary = (key, gob.message(_SUMMARY, fields))
    if peer.encoded is None:
        items = b"".join(map(_encode_connection, peer.connections.values()))
        body = b"\0" + gob.encode_uint(len(peer.connections)) + items
        peer.encoded = gob.message(_LIST, body)
    return peer.encoded_summary[1], peer.encoded


@functools.lru_cache(maxsize=256)  # After a change of our own record, all but one are the same.
def _encode_connection(record: ConnectionRecord) -> bytes:
    return gob.encode_fields(
        (
            gob.encode_bytes(record.remote.octets),
            gob.encode_string(record.addr) if record.addr else None,
            _TRUE if record.outbound else None,
            _TRUE if record.established else None,
        )
    )


def decode_update(update: bytes) -> list[PeerRecord]:
    """Decode an update into its records, in order, without their connection lists.

    If the bytes end between a summary and its list, the update ends there without that record, as
    in Weave Net.

    Raises:
        RemoteProtocolError: the bytes are not a topology update.
    """
    stream = gob.Decoder(update)
    records: list[PeerRecord] = []
    stream.skip_definitions(_SUMMARY_TYPE)
    while True:
        try:
            summary = _read_summary(stream, stream.next_raw())
            if not records:
                stream.skip_definitions(_LIST_TYPES)
            records.append(PeerRecord(summary, stream, stream.next_raw()))
        except gob.GobEndError:
            return records


def _read_summary(stream: gob.Decoder, raw: gob.RawValue) -> Summary:
    body = stream.struct_body(raw, _SUMMARY_FIELDS)
    if body is not None and (known := _summaries.get(body[:_KEY_LEN])) and known[0] == body:
        return known[1]
    fields = stream.resolve(raw)
    nick = _field(fields, "NickName", "")
    uid = _field(fields, "UID", 0)
    version = _field(fields, "Version", 0)
    short_id = _field(fields, "ShortID", 0)
    if len(nick) > NICK_LEN_MAX or min(uid, version, short_id) < 0 or short_id >> SHORT_ID_BITS:
        raise RemoteProtocolError("topology: peer record out of bounds")
    has_short_id = _field(fields, "HasShortID", False)
    name = shared_name(_field(fields, "NameByte", b""))
    summary = Summary(name, nick, uid, version, short_id if has_short_id else None)
    if body is not None and len(body) <= _SUMMARY_LEN_MAX:
        if len(_summaries) > PEERS_MAX:
            _summaries.clear()
        _summaries[body[:_KEY_LEN]] = body, summary
    return summary


def _field[T: (bool, int, bytes, str)](fields: Any, name: str, zero: T) -> T:
    """Return a field, or ``zero`` if it was omitted. Raises GobError if their types differ."""
    value = fields.get(name, zero) if isinstance(fields, dict) else None
    if type(value) is not type(zero):
        raise gob.GobError(f"gob: wrong type for field {name}")
    return value


@functools.lru_cache(maxsize=16384)
def _shared(text: str) -> str:
    """Return the same object for equal texts, which saves memory."""
    return text


@functools.lru_cache(maxsize=65536)
def shared_name(octets: bytes) -> PeerName:
    """Return the same object for equal names, since a large mesh repeats each in many lists.

    Sets also find the same object much faster than an equal one.
    """
    if len(octets) != NAME_LEN:
        raise RemoteProtocolError(f"topology: peer name of {len(octets)} bytes")
    return PeerName(octets)
