"""This module encodes the gossip messages that replicate DNS names.

IPv4 names use the format of weaveDNS (:mod:`weftnet.mesh.gossip.dns_wire`). IPv6 names have the
channel ``WeftNames6``, with two kinds of message that differ in their first byte:

::

    entries  1 | time | msgpack [[hostname, origin, container, address, version, tombstone]…]
    request  2 | msgpack [[origin, digest]…]

Later releases may append fields to the inner arrays.

Ref: docs/protocol/dns.md#ipv6.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b
from typing import Annotated, Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.ip import Family
from weftnet.mesh.gossip import dns_wire
from weftnet.mesh.gossip.dns_wire import NEW, Name, State

Entry = tuple[Name, State]
_Bytes16 = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]

_ENTRIES, _REQUEST = b"\1", b"\2"
_HEAD: Final = struct.Struct("!cq")


class Wire(msgspec.Struct, frozen=True):
    """The channel of one family, and its codec; see :mod:`weftnet.mesh.gossip.dns_wire`.

    ``decode`` and ``peek`` raise RemoteProtocolError for a message that is malformed.
    """

    family: Family
    channel: str
    encode_entries: Callable[[Iterable[Entry]], bytes]
    encode_message: Callable[[int, bytes], bytes]
    decode: Callable[[bytes], tuple[int, list[Entry]]]
    peek: Callable[[bytes], tuple[int, bytes]]


class _Row(msgspec.Struct, array_like=True, gc=False):
    hostname: str
    origin: int
    container: str
    address: _Bytes16
    version: int
    tombstone: int


class _Known(msgspec.Struct, array_like=True):
    origin: int
    digest: _Bytes16


_rows: Final = msgspec.msgpack.Decoder(list[_Row])
_known: Final = msgspec.msgpack.Decoder(Annotated[list[_Known], msgspec.Meta(max_length=16)])


def _encode_entries(entries: Iterable[Entry]) -> bytes:
    rows = [(*name[:3], name.addr.to_bytes(16, "big"), *state) for name, state in entries]
    return msgspec.msgpack.encode(rows)


def _encode_message(timestamp: int, entries: bytes) -> bytes:
    return _HEAD.pack(_ENTRIES, timestamp) + entries


def _decode(data: bytes) -> tuple[int, list[Entry]]:
    entries = [
        (
            Name(row.hostname, row.origin, row.container, int.from_bytes(row.address, "big")),
            State(row.version, row.tombstone) if row.version or row.tombstone else NEW,
        )
        for row in _unpack(_rows, _body(data))
    ]
    return _HEAD.unpack_from(data)[1], entries


def _peek(data: bytes) -> tuple[int, bytes]:
    digest = blake2b(_body(data), digest_size=16).digest()
    return _HEAD.unpack_from(data)[1], digest


def _body(data: bytes) -> bytes:
    if len(data) <= _HEAD.size or not data.startswith(_ENTRIES):
        raise RemoteProtocolError("not a message with DNS entries")
    return data[_HEAD.size :]


def _unpack[T](decoder: msgspec.msgpack.Decoder[T], data: bytes) -> T:
    try:
        return decoder.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as err:
        raise RemoteProtocolError(f"malformed message about DNS entries: {err}") from err


def encode_request(digests: Mapping[int, bytes]) -> bytes:
    """Encode a request for the entries of some routers, given as a map from router to digest.

    The receiver sends a router's entries only if its own digest of them differs.
    """
    return _REQUEST + msgspec.msgpack.encode(list(digests.items()))


def decode_request(data: bytes) -> dict[int, bytes] | None:
    """Decode a request; return None for another kind of message.

    Raises:
        RemoteProtocolError: the request is malformed.
    """
    if not data.startswith(_REQUEST):
        return None
    return {each.origin: each.digest for each in _unpack(_known, data[1:])}


WIRE4: Final = Wire(
    Family.IPV4,
    dns_wire.CHANNEL,
    dns_wire.encode_entries,
    dns_wire.encode_message,
    dns_wire.decode,
    dns_wire.peek,
)
WIRE6: Final = Wire(Family.IPV6, "WeftNames6", _encode_entries, _encode_message, _decode, _peek)
