"""Defines the messages that negotiate direct paths on the gossip channel ``WeftPaths``.

Each message is a MessagePack map, and a receiver ignores unknown keys.

Ref: docs/protocol/paths.md#offer-and-answer.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from weftnet.base.ip import pack, unpack
from weftnet.contract.ipc import (
    PathCandidate,
)
from weftnet.control.paths.handshake import Flight
from weftnet.mesh.gossip.peer_info import is_remote

CHANNEL: Final = "WeftPaths"
ADDRESSES_MAX: Final = 4
MESSAGE_LEN_MAX: Final = 4096
REASON_LEN_MAX: Final = 200
VNIS: Final = range(1, 1 << 24)

_Uid = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
_Addresses = Annotated[tuple[bytes, ...], msgspec.Meta(max_length=ADDRESSES_MAX)]


class Terms(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parameters that one end contributes to a path, in an offer or an answer.

    - ``own``: the sender's own addresses, each packed with its port.
    - ``seen``: the addresses under which neighbours see the sender, packed likewise.
    - ``passwords``: for each password that the sender may use, a hash that proves it has it.
    - ``clear``: the sender trusts the other end's subnet, and accepts an unencrypted path.
    - ``renews``: the sender renews keys.
    """

    uid: _Uid
    vni: Annotated[int, msgspec.Meta(ge=VNIS.start, lt=VNIS.stop)]
    own: _Addresses = ()
    seen: _Addresses = ()
    public: bytes = b""
    ciphers: Annotated[str, msgspec.Meta(max_length=256)] = ""
    passwords: Annotated[tuple[bytes, ...], msgspec.Meta(max_length=2)] = ()
    clear: bool = False
    renews: bool = False

    def candidates(self) -> tuple[PathCandidate, ...]:
        """Return the addresses at which our router must probe the sender of these terms."""
        is_own = dict.fromkeys(self.seen, False) | dict.fromkeys(self.own, True)
        endpoints = ((unpack_endpoint(data), own) for data, own in is_own.items())
        return tuple(PathCandidate(*each, own) for each, own in endpoints if each is not None)


class Offer(Terms, frozen=True, tag="offer"):
    """The request for a path. It replaces any earlier path between the two peers."""


class Answer(Terms, frozen=True, tag="answer"):
    """The response to the offer with the UID ``offer``."""

    offer: bytes = b""


class Refusal(msgspec.Struct, frozen=True, tag="refusal"):
    """The response to an offer that the peer cannot accept."""

    offer: bytes
    reason: Annotated[str, msgspec.Meta(max_length=REASON_LEN_MAX)]


class Seen(msgspec.Struct, frozen=True, tag="seen"):
    """A neighbour's notification of the address from which our datagrams come."""

    address: bytes


Message = Offer | Answer | Refusal | Seen | Flight
_DECODER: Final = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Encode a message."""
    return msgspec.msgpack.encode(message)


def decode(data: bytes) -> Message | None:
    """Decode a message; return None if it is damaged, too long, or of an unknown kind."""
    if len(data) > MESSAGE_LEN_MAX:
        return None
    try:
        message: Message = _DECODER.decode(data)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None
    return message


def pack_endpoint(ip: str, port: int) -> bytes:
    """Return an address and a port in their form on the wire."""
    return pack(ip) + port.to_bytes(2, "big")


def unpack_endpoint(data: bytes) -> tuple[str, int] | None:
    """Undo :func:`pack_endpoint`. Return None if the result cannot belong to another host."""
    port = int.from_bytes(data[-2:], "big")
    return (unpack(data[:-2]), port) if port and is_remote(data[:-2]) else None
