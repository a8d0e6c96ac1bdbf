"""The part of a version 3 introduction that proves host keys, and what it asks of the member list.

    dialer                                        acceptor
      ──────────────── mutual TLS 1.3 ───────────────
      Hello(name, credentials)         ────▶      decides
      decides                          ◀────      Hello(name, credentials), or with a refusal

The acceptor shows its credentials only to a member. A host that has none yet sends the secret of a
token instead, in either role, and gets its credentials as the response. Sans-IO.

Source of truth: docs/protocol/members.md#handshake.
"""

from __future__ import annotations

import enum
from collections.abc import Container
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING, Annotated, Final, Protocol

import msgspec

from weftnet.base.errors import NotAMemberError, RemoteProtocolError
from weftnet.base.names import NAME_LEN, NICKNAME_LEN_MAX, PeerName
from weftnet.crypto.host_key import PrivateKey

if TYPE_CHECKING:
    from weftnet.crypto.tls import TlsSession

TEXT_LEN_MAX: Final = 600
_Text = Annotated[str, msgspec.Meta(max_length=TEXT_LEN_MAX)]


class Keyless(enum.StrEnum):
    """Which hosts without a listed key may connect, by the earlier versions of the protocol."""

    #: The network is locked.
    NONE = "none"
    PASSWORD = "password"
    #: Also without a password, and so unencrypted.
    ALL = "all"


class Roster(Protocol):
    """The members of a network with host keys: a signed list, or the Nodes of a cluster."""

    @property
    def key(self) -> PrivateKey:
        """This host's key."""

    @property
    def keyless(self) -> Keyless:
        """Which other hosts may connect."""

    @property
    def revoked(self) -> AbstractSet[PeerName]:
        """The names of former members, except those that have returned with a new key."""

    @property
    def former(self) -> Container[PeerName]:
        """The same with the names of the hosts that have left by themselves."""

    @property
    def has_ended(self) -> bool:
        """True if the list itself says that this host's key is revoked, or has left."""

    def has_key(self, name: PeerName) -> bool:
        """Return whether a key is listed with this name."""

    def refusal(self, name: PeerName, key: bytes) -> str:
        """Return why a peer with this name and key is no member; "" if it is one."""

    def credentials(self, peer_key: bytes, /, *, refused: bool) -> bytes:
        """Return the proof of this host's membership for a peer, or of that peer's refusal."""

    def learn(self, credentials: bytes, name: PeerName, key: bytes, /) -> str:
        """Accept what is valid in a peer's credentials; return a refusal for another root key."""


class Hello(msgspec.Struct, frozen=True, omit_defaults=True):
    """The message of each end inside TLS. With ``secret`` and ``nick`` it asks to join."""

    name: Annotated[bytes, msgspec.Meta(min_length=NAME_LEN, max_length=NAME_LEN)]
    credentials: bytes = b""
    refusal: _Text = ""
    secret: bytes = b""
    nick: Annotated[str, msgspec.Meta(max_length=NICKNAME_LEN_MAX)] = ""
    #: With a refusal of a request to join: the key is revoked, and a new one may be accepted.
    needs_new_key: bool = False
    #: With a refusal of a request to join: the same request may succeed later.
    is_temporary: bool = False
    #: The request to join asks only for ``settings``, and uses up nothing; so does its response.
    is_dry_run: bool = False
    #: The inviter's options that all hosts have to share.
    settings: dict[str, _Text] = {}
    #: The key of the member to which the receiver passes TLS ``records`` on; or that member's.
    relay_to: bytes = b""
    records: bytes = b""

    @property
    def is_request(self) -> bool:
        """True for a message of a host that wants to join."""
        return bool(self.secret or self.relay_to)

    def __repr__(self) -> str:
        return f"Hello({self.name.hex(':')}, refusal={self.refusal!r})"

    def encode(self) -> bytes:
        """Encode the message."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Hello:
        """Decode a message. Raises RemoteProtocolError."""
        try:
            return msgspec.msgpack.decode(data, type=Hello)
        except (msgspec.DecodeError, ValueError, RecursionError) as err:
            raise RemoteProtocolError(f"malformed message after the TLS handshake: {err}") from err


def new_session(key: PrivateKey, *, client: bool) -> TlsSession:
    """Begin a TLS session. The first call loads the library."""
    from weftnet.crypto.tls import TlsSession

    return TlsSession(key, client=client)


class KeyHandshake:
    """Our side of one handshake, as the peer ``name``."""

    def __init__(self, roster: Roster, name: PeerName, *, outbound: bool) -> None:
        self._roster = roster
        self._name = name
        self._outbound = outbound
        self._has_greeted = False
        self.tls = new_session(roster.key, client=outbound)

    def receive(self, buffer: bytearray) -> Hello | None:
        """Take bytes out of ``buffer``; return the message of a member, or a request to join.

        Raises:
            NotAMemberError: one end refuses the other.
            RemoteProtocolError: the handshake has failed.
        """
        data = self.tls.receive(buffer)
        if self._outbound and self.tls.peer_key and not self._has_greeted:
            self._greet("")
        if data is None:
            return None
        hello = Hello.decode(data)
        if hello.is_request:
            return hello
        name, key = PeerName(hello.name), self.tls.peer_key
        refusal = self._roster.learn(hello.credentials, name, key)
        if hello.refusal and self._outbound:
            raise NotAMemberError(f"refused by the peer: {hello.refusal}", by_peer=True)
        refusal = refusal or self._roster.refusal(name, key)
        if not self._outbound:
            self._greet(refusal)
        if refusal:
            if name in self._roster.revoked:
                raise NotAMemberError(refusal, revoked=str(name))
            raise NotAMemberError(refusal, has_left=name in self._roster.former)
        return hello

    def _greet(self, refusal: str) -> None:
        self._has_greeted = True
        credentials = self._roster.credentials(self.tls.peer_key, refused=bool(refusal))
        self.tls.send(Hello(self._name.octets, credentials, refusal[:TEXT_LEN_MAX]).encode())
