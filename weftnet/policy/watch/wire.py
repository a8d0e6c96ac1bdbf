"""The encrypted messages by which a node fetches the denied connections of another. Sans-IO.

The mesh is not trusted with these messages. It can have members that are not Nodes of the cluster,
a relay can read what it forwards, and any member can forge the source of a message. So each node
publishes a public key on its Node object, and each message is encrypted and authenticated with the
keys of its sender and its receiver:

    | version = 1 (1 byte) | sender's key (32) | nonce (24) | crypto_box(sender's key, body) |

crypto_box uses the same shared key in both directions. The sender's public key is repeated inside
the box, so that a relay cannot reflect a message back to its sender.

Ref: docs/protocol/mesh.md#denials.
"""

from __future__ import annotations

from typing import Annotated, Final, Self

import msgspec
from nacl.exceptions import CryptoError
from nacl.public import Box, PrivateKey, PublicKey

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.names import PeerName
from weftnet.policy.watch.records import Denial

CHANNEL: Final = "WeftDenials"
#: Maximum number of denials in one response.
LIMIT_MAX: Final = 200
_FORM: Final = b"\1"
_KEY_LEN: Final = PublicKey.SIZE
_MESSAGE_LEN_MAX: Final = 1 << 20

_Number = Annotated[int, msgspec.Meta(ge=0)]


class Contact(msgspec.Struct, frozen=True):
    """A node's peer name and public key. Their text form is the annotation on its Node."""

    peer: PeerName
    key: bytes

    def __str__(self) -> str:
        return f"{self.peer} {self.key.hex()}"

    @classmethod
    def parse(cls, text: str) -> Self | None:
        """Parse an annotation; return None if it has another form."""
        try:
            peer, key, *_ = text.split()
            found = cls(PeerName.parse(peer), bytes.fromhex(key))
        except ValueError:
            return None
        return found if len(found.key) == _KEY_LEN else None


class Query(msgspec.Struct, frozen=True, tag=1):
    """A request for up to ``limit`` denials numbered above ``after``.

    ``sequence`` increases from one query to the next, so that replays can be rejected.
    """

    sequence: _Number
    after: _Number
    limit: _Number


class Response(msgspec.Struct, frozen=True, tag=2):
    """The response to the query ``sequence``. The next query passes ``number`` as its ``after``."""

    sequence: _Number
    number: _Number
    denials: Annotated[list[Denial], msgspec.Meta(max_length=LIMIT_MAX)]


_decoder: Final = msgspec.msgpack.Decoder(Query | Response)


def decode(body: bytes) -> Query | Response:
    """Decode the content of a box. Raises RemoteProtocolError."""
    try:
        found: Query | Response = _decoder.decode(body)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as err:
        raise RemoteProtocolError(f"message about denials: {err}") from err
    return found


def sender_of(message: bytes) -> bytes:
    """Return the public key that a message claims to be from."""
    return message[1 : 1 + _KEY_LEN] if message.startswith(_FORM) else b""


class Session:
    """The shared key of this node and another.

    Raises:
        RemoteProtocolError: ``theirs`` is no usable key.
    """

    def __init__(self, ours: PrivateKey, theirs: bytes) -> None:
        self._ours = bytes(ours.public_key)
        self._theirs = theirs
        try:
            self._box = Box(ours, PublicKey(theirs))
        except CryptoError as err:
            raise RemoteProtocolError("the key for denials is not valid") from err

    def seal(self, body: Query | Response) -> bytes:
        """Return the message for the other node."""
        return _FORM + self._ours + self._box.encrypt(self._ours + msgspec.msgpack.encode(body))

    def open(self, message: bytes) -> Query | Response:
        """Decrypt a message from the other node and return its body. Raises RemoteProtocolError."""
        if len(message) > _MESSAGE_LEN_MAX:
            raise RemoteProtocolError("message about denials: too long")
        try:
            plain = self._box.decrypt(message[1 + _KEY_LEN :])
        except CryptoError as err:
            raise RemoteProtocolError("message about denials: not authentic") from err
        if not plain.startswith(self._theirs):
            raise RemoteProtocolError("message about denials: reflected")
        return decode(plain[_KEY_LEN:])
