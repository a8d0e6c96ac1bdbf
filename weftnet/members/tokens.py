"""Tokens, by which a host joins: their text, and the inviter's table of them. Sans-IO.

    "weft1" base32( length (1) | flags (1) | inviter's key (32) | secret (16) | addresses | check
    (4) )

An address is its length (1), its bytes and a port (2). Base32 has no character that a shell or a
chat program treats specially, and the length shows where a token ends in other text.

Only the inviter knows a token, by the hash of its secret. So one clock and one counter decide
whether it is valid. No message here quotes a token.

Source of truth: docs/protocol/members.md#tokens.
"""

from __future__ import annotations

import base64
import hashlib
import re
import secrets
import unicodedata
from collections.abc import Container, Iterable
from ipaddress import ip_address
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.crypto.host_key import KEY_LEN

PREFIX: Final = "weft1"
ADDRESSES_MAX: Final = 8
#: Longest text in which a token is looked for.
TEXT_LEN_MAX: Final = 64 * 1024
#: Most tokens that an inviter remembers, valid or not.
INVITATIONS_MAX: Final = 1024
_SECRET_LEN: Final = 16
_CHECK_LEN: Final = 4
_REUSABLE: Final = 0x01
_HEAD_LEN: Final = 2 + KEY_LEN + _SECRET_LEN
_DAMAGED: Final = "the token is damaged or incomplete; copy it again, with all its lines"


class TokenError(ValueError):
    """A text that has no usable token; the message names the cause."""


class TruncatedTokenError(TokenError):
    """A token whose end is missing."""


class Token(msgspec.Struct, frozen=True):
    """A token. ``addresses`` are the inviter's, each with its port."""

    inviter: bytes
    secret: bytes
    addresses: tuple[tuple[str, int], ...]
    is_reusable: bool = False

    def __repr__(self) -> str:
        return f"Token({self.addresses})"

    def encode(self) -> str:
        """Return the token's text."""
        body = bytes((_REUSABLE if self.is_reusable else 0,)) + self.inviter + self.secret
        for ip, port in self.addresses[:ADDRESSES_MAX]:
            packed = ip_address(ip).packed
            body += bytes((len(packed),)) + packed + port.to_bytes(2, "big")
        body = bytes((1 + len(body) + _CHECK_LEN,)) + body
        return PREFIX + base64.b32encode(body + _check(body)).decode().lower().rstrip("=")

    @classmethod
    def parse(cls, text: str) -> Token:
        """Find a token in a text, also if it is wrapped, quoted or among other words.

        Raises:
            TokenError: there is none, or it is damaged.
        """
        if len(text) > TEXT_LEN_MAX:
            raise TokenError(f"this is no token: it has more than {TEXT_LEN_MAX} characters")
        letters = re.sub("[^a-z0-9]", "", unicodedata.normalize("NFKC", text).lower())
        errors = []
        # the prefix may also be part of a host name in the text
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
        if len(letters) < 2:
            raise TruncatedTokenError("the token is truncated after its first characters")
        length = _from_base32(letters[:2])[0]
        if length < _HEAD_LEN + _CHECK_LEN:
            raise TokenError(_DAMAGED)
        if len(letters) < (needed := (8 * length + 4) // 5):
            raise TruncatedTokenError(
                f"the token is truncated: it has {len(PREFIX) + len(letters)} of "
                f"{len(PREFIX) + needed} characters; copy all its lines, and put it in quotes"
            )
        data = _from_base32(letters[:needed])
        body, check = data[:-_CHECK_LEN], data[-_CHECK_LEN:]
        if check != _check(body):
            raise TokenError(_DAMAGED)
        addresses, rest = [], body[_HEAD_LEN:]
        while rest:
            size = rest[0]
            if size not in (4, 16) or len(rest) < size + 3:
                raise TokenError(_DAMAGED)
            port = int.from_bytes(rest[1 + size : 3 + size], "big")
            addresses.append((str(ip_address(rest[1 : 1 + size])), port))
            rest = rest[3 + size :]
        if not 0 < len(addresses) <= ADDRESSES_MAX:
            raise TokenError(_DAMAGED)
        inviter, secret = body[2 : 2 + KEY_LEN], body[2 + KEY_LEN : _HEAD_LEN]
        return cls(inviter, secret, tuple(addresses), bool(body[1] & _REUSABLE))


def _check(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:_CHECK_LEN]


def _from_base32(letters: str) -> bytes:
    try:
        return base64.b32decode(letters.upper() + "=" * (-len(letters) % 8))
    except ValueError:
        raise TokenError(_DAMAGED) from None


class Invitation(msgspec.Struct, frozen=True):
    """What the inviter stores of a token. ``keys`` are those of the hosts that have used it.

    ``expires_at`` is Unix time. ``since`` is that of the inviter's term as an admin.
    """

    hash: bytes
    expires_at: float
    uses: int
    since: int
    keys: tuple[bytes, ...] = ()
    is_cancelled: bool = False


class Invitations:
    """The tokens of one inviter. A change returns a new table, so that it can be stored first.

    ``revoked`` are revoked keys: a token ends with any host that has used it, which may still have
    it. ``since`` is the inviter's present term as an admin, 0 if it is none.
    """

    def __init__(self, invitations: Iterable[Invitation] = ()) -> None:
        self.all = tuple(invitations)

    def refusal(self, secret: bytes, now: float, since: int, revoked: Container[bytes]) -> str:
        """Return why a secret admits no further host; "" if it does."""
        hashed = hashlib.sha256(secret).digest()
        found = next((each for each in self.all if each.hash == hashed), None)
        if found is None:
            return "the inviter does not know this token"
        return _refusal(found, now, since, revoked)

    def valid(self, now: float, since: int, revoked: Container[bytes]) -> list[Invitation]:
        """List the tokens that admit a further host."""
        return [each for each in self.all if not _refusal(each, now, since, revoked)]

    def with_new(
        self, uses: int, ttl_s: float, now: float, since: int, revoked: Container[bytes]
    ) -> tuple[Invitations, bytes]:
        """Return the table with a new token, and that token's secret.

        Raises:
            TokenError: too many tokens are valid.
        """
        kept = list(self.all)
        if len(kept) >= INVITATIONS_MAX:
            ended = next((each for each in kept if _refusal(each, now, since, revoked)), None)
            if ended is None:
                raise TokenError(
                    f"{INVITATIONS_MAX} tokens of this host are valid; run 'weft invite --cancel', "
                    "and use --uses for many hosts"
                )
            kept.remove(ended)
        secret = secrets.token_bytes(_SECRET_LEN)
        new = Invitation(hashlib.sha256(secret).digest(), now + ttl_s, uses, since)
        return Invitations((*kept, new)), secret

    def with_use(self, secret: bytes, key: bytes) -> Invitations:
        """Return the table in which the host with ``key`` has used a token."""
        hashed = hashlib.sha256(secret).digest()
        return Invitations(
            replace(each, keys=(*each.keys, key)) if each.hash == hashed else each
            for each in self.all
        )

    def cancelled(self) -> Invitations:
        """Return the table in which no token is valid."""
        return Invitations(replace(each, is_cancelled=True) for each in self.all)


def _refusal(found: Invitation, now: float, since: int, revoked: Container[bytes]) -> str:
    if len(found.keys) >= found.uses:
        return "the token is used" if found.uses == 1 else f"the token's {found.uses} uses are used"
    if now >= found.expires_at:
        return (
            f"the token has expired, {_duration(now - found.expires_at)} ago by the inviter's clock"
        )
    if found.is_cancelled:
        return "the token was cancelled"
    if found.since != since:
        return "the token has lapsed, since its inviter was removed as an admin"
    if any(key in revoked for key in found.keys):
        return "the token was cancelled, since a host that used it is revoked"
    return ""


def _duration(seconds: float) -> str:
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length:.0f} {unit}"
    return f"{seconds:.0f} s"
