"""The format of the messages between neighbours: their tags, and the envelope of gossip.

A message is one tag byte and a payload. Gossip payloads are one gob stream of top-level values:

    tag 4 (to neighbours), 6 (broadcast)   channel (string)  source (uint)  data ([]byte)
    tag 5 (unicast)                        channel  source  destination (uint)  data

The source of tag 4 is the neighbour that sent the message. The source of tags 5 and 6 is the peer
where the message began.

Ref: docs/protocol/mesh.md#messages, docs/protocol/mesh.md#gossip-envelope, vectors
``gossip_envelope.json``.
"""

from __future__ import annotations

import enum
import functools
from typing import Final

import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.go import gob
from weftnet.base.names import PeerName

CHANNEL_LEN_MAX: Final = 255


class Tag(enum.IntEnum):
    """The first byte of a message, which gives its type."""

    HEARTBEAT = 0
    GOSSIP = 4
    GOSSIP_UNICAST = 5
    GOSSIP_BROADCAST = 6
    OVERLAY_CONTROL = 7
    KEY_RENEWAL = 64
    PASSWORD_PROOF = 65


GOSSIP_TAGS: Final = frozenset({Tag.GOSSIP, Tag.GOSSIP_UNICAST, Tag.GOSSIP_BROADCAST})


class Envelope(msgspec.Struct, frozen=True):
    """A gossip message. Only unicasts have a ``destination``."""

    channel: str
    source: PeerName
    data: bytes
    destination: PeerName | None = None


def encode_envelope(envelope: Envelope) -> bytes:
    """Encode a gossip message's payload, which follows the tag byte."""
    head = _encode_head(envelope.channel, envelope.source, envelope.destination)
    return head + gob.bytes_value(envelope.data)


@functools.lru_cache(maxsize=64)  # The same message often goes to many neighbours.
def _encode_head(channel: str, *names: PeerName | None) -> bytes:
    numbers = (gob.uint_value(int(name)) for name in names if name is not None)
    return gob.string_value(channel) + b"".join(numbers)


def decode_envelope(tag: int, payload: bytes) -> Envelope:
    """Decode the payload of a gossip message.

    Raises:
        RemoteProtocolError: the payload does not have the form for this tag.
    """
    # The values before the data are short and recur in most messages, so their decoding is cached.
    end = 0
    for _ in range(3 if tag == Tag.GOSSIP_UNICAST else 2):
        if end >= len(payload) or payload[end] > gob.SHORT_MAX:
            return _decode(tag, payload)
        end += 1 + payload[end]
    if (head := _decode_head(tag, payload[:end])) is None:
        return _decode(tag, payload)
    data = gob.Decoder(payload[end:]).next_bytes()
    return Envelope(head.channel, head.source, data, head.destination)


@functools.lru_cache(maxsize=1024)
def _decode_head(tag: int, head: bytes) -> Envelope | None:
    """Decode an envelope up to its data; return None if the bytes are anything else."""
    try:
        return _decode(tag, head + gob.bytes_value(b""))
    except RemoteProtocolError:
        return None


def _decode(tag: int, payload: bytes) -> Envelope:
    stream = gob.Decoder(payload)
    channel = stream.next_string()
    if len(channel) > CHANNEL_LEN_MAX:
        raise RemoteProtocolError("gossip channel name too long")
    source = _name(stream.next_uint())
    destination = _name(stream.next_uint()) if tag == Tag.GOSSIP_UNICAST else None
    return Envelope(channel, source, stream.next_bytes(), destination)


def _name(number: int) -> PeerName:
    try:
        return PeerName.from_int(number)
    except ValueError as err:
        raise RemoteProtocolError(str(err)) from err
