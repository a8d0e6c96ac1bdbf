"""The handshake of protocol version 3, in which both ends prove their host keys. Sans-IO.

    dialer                                        acceptor
      ──────────────── mutual TLS 1.3 ───────────────
      Hello(name, credentials)         ────▶      decides
      decides                          ◀────      Hello(name, credentials), or with a refusal

*Credentials* are the signed records that prove a host's membership. The acceptor shows its
credentials only to a member. A host that has no credentials yet sends the secret of a token from
``weft invite`` instead, whether it is the dialer or the acceptor. It gets its credentials in the
response. :class:`Roster` is the interface through which the handshake uses the member list.

Ref: docs/protocol/members.md#handshake.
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
    """Which hosts without a listed key may connect, using a protocol version before 3."""

    #: No such host may connect: the network is *locked*.
    NONE = "none"
    PASSWORD = "password"
    #: Any host may connect, even without a password and thus unencrypted.
    ALL = "all"


class Roster(Protocol):
    """The members of a network with host keys: a signed list, or the Nodes of a cluster."""

    @property
    def key(self) -> PrivateKey:
        """This host's key."""

    @property
    def keyless(self) -> Keyless:
        """Which hosts may connect without a listed key."""

    @property
    def revoked(self) -> AbstractSet[PeerName]:
        """The names of former members, except those that have returned with a new key."""

    @property
    def former(self) -> Container[PeerName]:
        """The names in :attr:`revoked`, and those of the hosts that have left voluntarily."""

    @property
    def has_ended(self) -> bool:
        """True if the list itself says that this host is revoked, or has left."""

    def has_key(self, name: PeerName) -> bool:
        """Return whether the list has a key for this peer name."""

    def refusal(self, name: PeerName, key: bytes) -> str:
        """Return why the peer with this name and key is not a member; "" if it is a member."""

    def credentials(self, peer_key: bytes, /, *, refused: bool) -> bytes:
        """Return this host's credentials; a ``refused`` peer gets only the reason for refusal."""

    def learn(self, credentials: bytes, name: PeerName, key: bytes, /) -> str:
        """Merge a peer's credentials; return the text of a refusal if it has another root key."""


class Hello(msgspec.Struct, frozen=True, omit_defaults=True):
    """The message that each end sends inside TLS. With ``secret``, it is a request to join."""

    name: Annotated[bytes, msgspec.Meta(min_length=NAME_LEN, max_length=NAME_LEN)]
    credentials: bytes = b""
    refusal: _Text = ""
    secret: bytes = b""
    nick: Annotated[str, msgspec.Meta(max_length=NICKNAME_LEN_MAX)] = ""
    #: Set in the refusal of a join if the host's key is revoked, and a new key may be accepted.
    needs_new_key: bool = False
    #: Set in the refusal of a join if the same request may succeed later.
    is_temporary: bool = False
    #: Set in a request to join that only asks for ``settings`` and does not use up the token, and
    #: in the response to it.
    is_dry_run: bool = False
    #: The inviter's options that all hosts have to share.
    settings: dict[str, _Text] = {}
    #: The key of the member to which the receiver is to relay the TLS ``records``. A response has
    #: only ``records``, which then come from that member.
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
        """Consume bytes from ``buffer``; return a member's Hello or a request to join, if complete.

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
