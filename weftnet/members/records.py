"""The signed records of which a member list consists, and their limits. Sans-IO.

A network is identified by its public *root key*. The root key signs the record that names the
*admins*, and the admins sign admissions and revocations with their host keys. A signature covers
the network and the record's body, which includes the record's kind.

A node stores and forwards a record exactly as its signer encoded it, so fields of later releases
pass through this node unchanged.

Ref: docs/protocol/members.md#records.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Final

import msgspec

from weftnet.base.names import NAME_LEN, PeerName, format_peer
from weftnet.crypto.host_key import KEY_LEN, SIGNATURE_LEN, PrivateKey, verify
from weftnet.mesh.connection.key_handshake import Keyless

ADMINS_MAX: Final = 8
#: Maximum number of records of one kind, such as admissions, that count for one signer.
SIGNED_MAX: Final = 8192
#: Maximum length of a nickname in a record. A longer nickname is truncated.
NICK_LEN_MAX: Final = 64
ID_LEN: Final = 12
TOKEN_ID_LEN: Final = 8
TIME_MAX: Final = 1 << 62
_ADMINS_LEN_MAX: Final = 4096
_ENTRY_LEN_MAX: Final = 448
_LABEL: Final = b"weftnet members 1"

Key = Annotated[bytes, msgspec.Meta(min_length=KEY_LEN, max_length=KEY_LEN)]
Name = Annotated[bytes, msgspec.Meta(min_length=NAME_LEN, max_length=NAME_LEN)]
Epoch = Annotated[int, msgspec.Meta(ge=1, le=1 << 62)]
#: Unix time in milliseconds, raised if necessary above the time of every record that the signer
#: knows. A stored record may have the time 0.
Time = Annotated[int, msgspec.Meta(ge=0, le=TIME_MAX)]
TokenId = Annotated[bytes, msgspec.Meta(max_length=TOKEN_ID_LEN)]


class Host(msgspec.Struct, frozen=True, omit_defaults=True):
    """A peer name with a public key. ``nick`` is the host's nickname when it was admitted."""

    name: Name
    nick: Annotated[str, msgspec.Meta(max_length=NICK_LEN_MAX)]
    key: Key

    @classmethod
    def of(cls, name: PeerName, nick: str, key: bytes) -> Host:
        """Make a host, with its nickname truncated to NICK_LEN_MAX."""
        return Host(name.octets, nick[:NICK_LEN_MAX], key)

    @property
    def peer(self) -> PeerName:
        """The peer name."""
        return PeerName(self.name)

    def __str__(self) -> str:
        return format_peer(self.peer, self.nick)


class Admin(Host, frozen=True):
    """An admin that was appointed in the epoch ``since`` (see :class:`Admins`).

    Admissions that it signed during an earlier appointment do not count.
    """

    since: Epoch


class Admins(msgspec.Struct, frozen=True, omit_defaults=True, tag="admins"):
    """The record that names the admins. The root key signs it, and ``epoch`` numbers its versions.

    ``keyless`` says which hosts may connect without a listed key. ``keyless_since`` is the epoch
    that set this value; 0 means this record's own epoch. ``revoked`` is an admin that this record
    removes and revokes.
    """

    network: Key
    epoch: Epoch
    admins: Annotated[tuple[Admin, ...], msgspec.Meta(min_length=1, max_length=ADMINS_MAX)]
    keyless: Keyless
    keyless_since: Annotated[int, msgspec.Meta(ge=0)] = 0
    revoked: Host | None = None


class Entry(Host, frozen=True):
    """A record that an admin has signed about a host, at the time ``at``.

    ``signer`` is the admin's key, and ``since`` is the epoch of the admin's appointment.
    """

    signer: Key
    since: Epoch
    at: Time = 0


class Admit(Entry, frozen=True, tag="admit"):
    """The admission of a key under a peer name.

    If the host joined by a token, ``token`` is the token's ID and ``invited`` its time of creation.
    """

    token: TokenId = b""
    invited: Time = 0


class Revoke(Entry, frozen=True, tag="revoke"):
    """The revocation of a key. It applies whatever peer name the key is used with."""


class Leave(Host, frozen=True, tag="leave"):
    """The end of a key's membership, signed by that key itself."""

    @property
    def signer(self) -> bytes:
        """The key that has signed the record."""
        return self.key


class Cancel(msgspec.Struct, frozen=True, tag="cancel"):
    """The cancellation of a token. An inviter that is restored from a backup relearns it here."""

    token: TokenId
    signer: Key
    since: Epoch


Record = Admins | Admit | Revoke | Leave | Cancel


class Signed(msgspec.Struct, frozen=True, array_like=True):
    """A record as it is sent and stored."""

    body: Annotated[bytes, msgspec.Meta(max_length=_ADMINS_LEN_MAX)]
    signature: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_LEN, max_length=SIGNATURE_LEN)]

    @property
    def id(self) -> bytes:
        """The record's ID: the first bytes of the SHA-256 of its body."""
        return hashlib.sha256(self.body).digest()[:ID_LEN]

    def is_signed_by(self, key: bytes, network: bytes) -> bool:
        """Return whether ``key`` has signed the record for ``network``."""
        return verify(key, _LABEL + network + self.body, self.signature)


class InvalidRecordError(ValueError):
    """A record that is malformed, or whose signature is wrong."""


_ADMINS: Final = msgspec.msgpack.Decoder(Admins)
_ENTRY: Final = msgspec.msgpack.Decoder(Admit | Revoke)
_RECORD: Final = msgspec.msgpack.Decoder(Record)
_UNREADABLE: Final = (msgspec.DecodeError, ValueError, RecursionError)


def sign(record: Record, key: PrivateKey, network: bytes) -> Signed:
    """Sign a record for a network."""
    body = msgspec.msgpack.encode(record)
    return Signed(body, key.sign(_LABEL + network + body))


def read_admins(signed: Signed) -> Admins:
    """Decode an :class:`Admins` record, and verify its signature with the root key that it names.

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
    """Decode an admission or a revocation, without verifying its signature.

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


def read_record(signed: Signed) -> Record | None:
    """Decode any record without verifying its signature; return None if malformed or unknown."""
    try:
        found: Record = _RECORD.decode(signed.body)
    except _UNREADABLE:
        return None
    return found if isinstance(found, Admins) or len(signed.body) <= _ENTRY_LEN_MAX else None
