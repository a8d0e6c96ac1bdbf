"""The events that the mesh core emits.

:mod:`weftnet.mesh.node` handles the requests for I/O: :class:`Dial`, :class:`LookUp`,
:class:`AwaitAck` and :class:`Close`. It passes all other events to control. In every event,
``conn`` is the number that the core has given the connection.

Ref: docs/protocol/mesh.md#connections, docs/protocol/mesh.md#dialling.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from weftnet.base.names import PeerName
from weftnet.mesh.connection.close_reason import Closure
from weftnet.mesh.connection.key_handshake import Hello


class Dial(msgspec.Struct, frozen=True):
    """A request to open a TCP connection to ``addr`` (``IP:port``) and report it as ``conn``."""

    conn: int
    addr: str


class LookUp(msgspec.Struct, frozen=True):
    """A request to look up a configured peer's name again and to call ``looked_up``."""

    text: str


class AwaitAck(msgspec.Struct, frozen=True):
    """A request to watch whether the other end acknowledges bytes that are sent from now on.

    If it does, call ``acknowledged``. The core has queued a heartbeat for this purpose.
    """

    conn: int


@dataclass(slots=True, frozen=True)
class Close:
    """A request to close a TCP connection, which the core has forgotten. ``reason`` is for the log.

    Send ``final_bytes`` first, if the socket takes them at once. They hold the rest of this node's
    introduction and the close notice, so that a refused peer learns who refused it, and why.
    """

    conn: int
    reason: str
    final_bytes: bytes = field(default=b"", repr=False)
    #: True for a refusal or a failed handshake that no other event reports or has reported.
    is_notable: bool = False


@dataclass(slots=True, frozen=True)
class ConnectionAdded:
    """A new connection to a neighbour, whose overlays (data paths, like ``sleeve``) may now start.

    ``key`` is the session key for datagrams. It is None if datagrams are unencrypted, because there
    is neither a password nor host keys, or because both ends trust the path. ``transcript`` is the
    digest from which the keys of other ciphers are derived; it is empty unless ``encrypted``.
    ``renews_keys`` is True if both ends renew their keys.

    ``offered`` are the neighbour's overlays, and ``ours`` are those that this node offered.
    ``overlays`` are those that both ends have, in order of preference.

    ``features`` are the keys in the neighbour's introduction that Weave Net does not have.
    ``source`` is the local IP address of the connection.
    """

    conn: int
    peer: PeerName
    nick: str
    addr: str
    outbound: bool
    uid: int
    key: bytes | None = field(repr=False)
    encrypted: bool = False
    transcript: bytes = b""
    overlays: tuple[str, ...] = ()
    features: tuple[tuple[str, str], ...] = ()
    source: str = ""
    offered: tuple[str, ...] = ()
    renews_keys: bool = False
    ours: tuple[str, ...] = ()


class ConnectionEstablished(msgspec.Struct, frozen=True):
    """A connection that frames may use, since the neighbour has acknowledged our datagrams."""

    conn: int
    peer: PeerName
    addr: str = ""


class ConnectionGone(msgspec.Struct, frozen=True):
    """The end of a connection that had been added."""

    conn: int
    peer: PeerName
    closure: Closure


class OverlayControl(msgspec.Struct, frozen=True):
    """A control message for an overlay of a connection; ``kind`` is its sub-tag."""

    conn: int
    peer: PeerName
    overlay: str
    kind: int
    data: bytes


class RoutesChanged(msgspec.Struct, frozen=True):
    """A change of peers or connections, after which the route table has to be read again."""


class DirectoryChanged(msgspec.Struct, frozen=True):
    """A change of a peer's information, or of the list of legacy peers."""


class NeighbourSuspected(msgspec.Struct, frozen=True):
    """A neighbour from which another peer gets no more datagrams, or that gets none from us."""

    conn: int
    peer: PeerName


class OurselfDialled(msgspec.Struct, frozen=True):
    """The discovery that a dialled address is this node's own."""


class PeersGone(msgspec.Struct, frozen=True):
    """The removal of peers that no connection leads to any more."""

    names: tuple[PeerName, ...]


class NameCollision(msgspec.Struct, frozen=True):
    """Another router with our name, at ``addr`` ("" when it is known only from gossip).

    ``refused_by`` is the dialled address of a peer that refused us for this reason, if one did.
    """

    peer: PeerName
    nick: str
    addr: str
    refused_by: str = ""


class DuplicateNameSeen(msgspec.Struct, frozen=True):
    """Two other routers with the same name, and their addresses."""

    peer: PeerName
    addrs: tuple[str, str]


class LimitReached(msgspec.Struct, frozen=True):
    """The refusal of a peer at ``addr``, since there are ``limit`` connections already."""

    addr: str
    limit: int


class SourceLimited(msgspec.Struct, frozen=True):
    """The end of a connection from ``addr``, since its host has opened too many."""

    addr: str


class PasswordMismatch(msgspec.Struct, frozen=True):
    """The refusal of a peer at ``addr``: the passwords differ, or only one end has a password."""

    addr: str


class KeyRefused(msgspec.Struct, frozen=True):
    """This node has refused the host key of the peer at ``addr``.

    With ``by_peer``, the peer has refused this node's key instead. ``revoked`` is the peer's name
    if that is the name of a revoked host. ``has_key`` is true if both ends have shown a key.
    """

    addr: str
    reason: str
    by_peer: bool
    revoked: str = ""
    has_key: bool = False


class JoinRequested(msgspec.Struct, frozen=True):
    """The request of a host at ``addr`` to join with this ``key``; call ``respond_to_join``."""

    conn: int
    addr: str
    key: bytes
    request: Hello


Event = (
    Dial
    | LookUp
    | AwaitAck
    | Close
    | ConnectionAdded
    | ConnectionEstablished
    | ConnectionGone
    | OverlayControl
    | NeighbourSuspected
    | RoutesChanged
    | DirectoryChanged
    | PeersGone
    | OurselfDialled
    | NameCollision
    | DuplicateNameSeen
    | LimitReached
    | SourceLimited
    | PasswordMismatch
    | KeyRefused
    | JoinRequested
)
