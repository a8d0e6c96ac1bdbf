"""The text format of a token, with which a host joins a network. Sans-IO.

    "weft1" base32( block( flags (1) | inviter's key (32) | secret (16) | addresses ) )
            base32( block( network (8) | stamp (4) | inviter's name (6) | host names ) )

A block consists of its length (1 byte), its content and a checksum (4 bytes). Tokens that users
have kept may lack the second block. Base32 has no character that a shell or a chat program treats
specially, and the lengths show where a token ends within other text.

A token contains a secret, so no error message of this module quotes a token.

Ref: docs/protocol/members.md#tokens.
"""

from __future__ import annotations

import base64
import hashlib
import re
import unicodedata
from ipaddress import ip_address
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.names import NAME_LEN, PeerName
from weftnet.crypto.host_key import KEY_LEN
from weftnet.members.records import TOKEN_ID_LEN

PREFIX: Final = "weft1"
ADDRESSES_MAX: Final = 8
#: Maximum length of a text that is searched for a token.
TEXT_LEN_MAX: Final = 64 * 1024
SECRET_LEN: Final = 16
NETWORK_LEN: Final = 8
_STAMP_LEN: Final = 4
_CHECK_LEN: Final = 4
_REUSABLE: Final = 0x01
_EXTENDED: Final = 0x02
_HEAD_LEN: Final = 1 + KEY_LEN + SECRET_LEN
_ORIGIN_LEN: Final = NETWORK_LEN + _STAMP_LEN + NAME_LEN
#: Maximum total length of a token's host names, including their ports and separators.
NAMES_LEN_MAX: Final = 255 - 1 - _ORIGIN_LEN - _CHECK_LEN
_DAMAGED: Final = "the token is damaged or incomplete; copy it again, with all its lines"


class TokenError(ValueError):
    """The error for a text that contains no usable token. Its message names the cause."""


class TruncatedTokenError(TokenError):
    """The error for a token whose end is missing."""


class Token(msgspec.Struct, frozen=True):
    """A decoded token. ``inviter`` is the public key of the admin that made it.

    ``addresses`` are IP addresses and ports of the inviter or of other members.

    The following fields are in the second block. ``network`` has the first bytes of the public
    root key. ``stamp`` is a digest of all that has ended a membership in the inviter's list
    (:attr:`MemberList.stamp`). ``peer`` is the inviter's peer name. ``names`` are further places to
    dial, as ``HOST:PORT``.
    """

    inviter: bytes
    secret: bytes
    addresses: tuple[tuple[str, int], ...]
    is_reusable: bool = False
    network: bytes = b""
    stamp: bytes = b""
    peer: PeerName | None = None
    names: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"Token({self.addresses})"

    @property
    def id(self) -> bytes:
        """The token's ID: the first bytes of the secret's hash. The ID is not secret."""
        return hashlib.sha256(self.secret).digest()[:TOKEN_ID_LEN]

    def encode(self) -> str:
        """Return the token's text."""
        flags = (_REUSABLE if self.is_reusable else 0) | (0 if self.peer is None else _EXTENDED)
        content = bytes((flags,)) + self.inviter + self.secret
        for ip, port in self.addresses[:ADDRESSES_MAX]:
            packed = ip_address(ip).packed
            content += bytes((len(packed),)) + packed + port.to_bytes(2, "big")
        if self.peer is None:
            return PREFIX + _block(content)
        origin = self.network + self.stamp + self.peer.octets + " ".join(self.names).encode()
        return PREFIX + _block(content) + _block(origin)

    @classmethod
    def parse(cls, text: str) -> Token:
        """Find and decode a token in a text, even if it is wrapped, quoted or among other words.

        Raises:
            TokenError: the text contains no token, or the token is damaged.
        """
        if len(text) > TEXT_LEN_MAX:
            raise TokenError(f"this is no token: it has more than {TEXT_LEN_MAX} characters")
        letters = re.sub("[^a-z0-9]", "", unicodedata.normalize("NFKC", text).lower())
        errors = []
        # Try several occurrences of the prefix, since a host name in the text may contain it too.
        for found in list(re.finditer(PREFIX, letters))[:8]:
            try:
                return cls._decode(letters[found.end() :])
            except TokenError as err:
                errors.append(err)
        if errors:
            raise errors[-1]
        raise TokenError(
            f'this is no token; one begins with "{PREFIX}", and comes from weft invite'
        )

    @classmethod
    def _decode(cls, letters: str) -> Token:
        content, end = _read_block(letters, 0, _HEAD_LEN)
        addresses, rest = [], content[_HEAD_LEN:]
        while rest:
            size = rest[0]
            if size not in (4, 16) or len(rest) < size + 3:
                raise TokenError(_DAMAGED)
            port = int.from_bytes(rest[1 + size : 3 + size], "big")
            addresses.append((str(ip_address(rest[1 : 1 + size])), port))
            rest = rest[3 + size :]
        if not 0 < len(addresses) <= ADDRESSES_MAX:
            raise TokenError(_DAMAGED)
        inviter, secret = content[1 : 1 + KEY_LEN], content[1 + KEY_LEN : _HEAD_LEN]
        token = cls(inviter, secret, tuple(addresses), bool(content[0] & _REUSABLE))
        if not content[0] & _EXTENDED:
            return token
        origin, _ = _read_block(letters, end, _ORIGIN_LEN)
        if not (names := origin[_ORIGIN_LEN:]).isascii():
            raise TokenError(_DAMAGED)
        return replace(
            token,
            network=origin[:NETWORK_LEN],
            stamp=origin[NETWORK_LEN : NETWORK_LEN + _STAMP_LEN],
            peer=PeerName(origin[NETWORK_LEN + _STAMP_LEN : _ORIGIN_LEN]),
            names=tuple(names.decode().split()),
        )


def _block(content: bytes) -> str:
    body = bytes((1 + len(content) + _CHECK_LEN,)) + content
    return base64.b32encode(body + _check(body)).decode().lower().rstrip("=")


def _read_block(letters: str, begin: int, least: int) -> tuple[bytes, int]:
    """Decode the block at the index ``begin``; return its content and the index of its end.

    The content must have at least ``least`` bytes.
    """
    end = begin + 2
    if len(letters) >= end:
        length = _from_base32(letters[begin:end])[0]
        if length < 1 + least + _CHECK_LEN:
            raise TokenError(_DAMAGED)
        end = begin + (8 * length + 4) // 5
    if len(letters) < end:
        raise TruncatedTokenError(
            f"the token is truncated after {len(PREFIX) + len(letters)} characters; copy all its "
            "lines, and put it in quotes"
        )
    data = _from_base32(letters[begin:end])
    if data[-_CHECK_LEN:] != _check(data[:-_CHECK_LEN]):
        raise TokenError(_DAMAGED)
    return data[1:-_CHECK_LEN], end


def _check(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:_CHECK_LEN]


def _from_base32(letters: str) -> bytes:
    try:
        return base64.b32decode(letters.upper() + "=" * (-len(letters) % 8))
    except ValueError:
        raise TokenError(_DAMAGED) from None
