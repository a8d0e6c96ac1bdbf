"""The three signed records of a member list, and their limits. Sans-IO.

A record is passed on in its signer's bytes, so fields of later releases cross this node. A
signature covers the record's kind, the network and the content. The network is named by its public
root key.

Source of truth: docs/protocol/members.md#records.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Final

import msgspec

from weftnet.base.names import NAME_LEN, PeerName, format_peer
from weftnet.crypto.host_key import KEY_LEN, SIGNATURE_LEN, PrivateKey, verify
from weftnet.mesh.connection.key_handshake import Keyless

ADMINS_MAX: Final = 8
#: Most admissions that one admin signs, and most revocations.
SIGNED_MAX: Final = 8192
#: A longer nickname is shortened in a record.
NICK_LEN_MAX: Final = 64
ID_LEN: Final = 12
_ADMINS_LEN_MAX: Final = 4096
_ENTRY_LEN_MAX: Final = 448
_LABEL: Final = b"weftnet members 1"

Key = Annotated[bytes, msgspec.Meta(min_length=KEY_LEN, max_length=KEY_LEN)]
Name = Annotated[bytes, msgspec.Meta(min_length=NAME_LEN, max_length=NAME_LEN)]
Epoch = Annotated[int, msgspec.Meta(ge=1, le=1 << 62)]


class Host(msgspec.Struct, frozen=True):
    """A peer name with a public key. ``nick`` is the host's nickname when it was admitted."""

    name: Name
    nick: Annotated[str, msgspec.Meta(max_length=NICK_LEN_MAX)]
    key: Key

    @classmethod
    def of(cls, name: PeerName, nick: str, key: bytes) -> Host:
        """Make a host, with as much of its nickname as a record takes."""
        return Host(name.octets, nick[:NICK_LEN_MAX], key)

    @property
    def peer(self) -> PeerName:
        """The peer name."""
        return PeerName(self.name)

    def __str__(self) -> str:
        return format_peer(self.peer, self.nick)


class Admin(Host, frozen=True):
    """An admin, and the epoch ``since`` which it is one. What it signed before does not count."""

    since: Epoch


class Admins(msgspec.Struct, frozen=True, tag="admins"):
    """The record that the root key signs."""

    network: Key
    epoch: Epoch
    admins: Annotated[tuple[Admin, ...], msgspec.Meta(min_length=1, max_length=ADMINS_MAX)]
    keyless: Keyless


class Entry(Host, frozen=True):
    """A record about a host, by the admin with the key ``signer`` and this ``since``."""

    signer: Key
    since: Epoch


class Admit(Entry, frozen=True, tag="admit"):
    """The admission of a key with a name."""


class Revoke(Entry, frozen=True, tag="revoke"):
    """The revocation of a key, under any name."""


class Signed(msgspec.Struct, frozen=True, array_like=True):
    """A record as it is sent and stored."""

    body: Annotated[bytes, msgspec.Meta(max_length=_ADMINS_LEN_MAX)]
    signature: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_LEN, max_length=SIGNATURE_LEN)]

    @property
    def id(self) -> bytes:
        """The beginning of the body's hash."""
        return hashlib.sha256(self.body).digest()[:ID_LEN]

    def is_signed_by(self, key: bytes, network: bytes) -> bool:
        """Return whether the signature is that of ``key``, for this network."""
        return verify(key, _LABEL + network + self.body, self.signature)


class InvalidRecordError(ValueError):
    """A record that is malformed, or whose signature is wrong."""


_ADMINS: Final = msgspec.msgpack.Decoder(Admins)
_ENTRY: Final = msgspec.msgpack.Decoder(Admit | Revoke)
_UNREADABLE: Final = (msgspec.DecodeError, ValueError, RecursionError)


def sign(record: Admins | Admit | Revoke, key: PrivateKey, network: bytes) -> Signed:
    """Sign a record for a network."""
    body = msgspec.msgpack.encode(record)
    return Signed(body, key.sign(_LABEL + network + body))


def read_admins(signed: Signed) -> Admins:
    """Decode the record of the admins, and check it against its own root key.

    Raises:
        InvalidRecordError: the record is malformed, or that key has not signed it.
    """
    try:
        found = _ADMINS.decode(signed.body)
    except _UNREADABLE as err:
        raise InvalidRecordError(f"malformed list of admins: {err}") from err
    if not signed.is_signed_by(found.network, found.network):
        raise InvalidRecordError("the root key has not signed the list of admins")
    return found


def read_entry(signed: Signed) -> Admit | Revoke:
    """Decode an admission or a revocation, without a check of its signature.

    Raises:
        InvalidRecordError: the record is malformed.
    """
    if len(signed.body) > _ENTRY_LEN_MAX:
        raise InvalidRecordError(f"record of more than {_ENTRY_LEN_MAX} bytes")
    try:
        found: Admit | Revoke = _ENTRY.decode(signed.body)
    except _UNREADABLE as err:
        raise InvalidRecordError(f"malformed record: {err}") from err
    return found
