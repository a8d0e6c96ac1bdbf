"""The reasons for closing a connection, and the consequences of each reason.

A *close notice* gives the reason to the other end, which would otherwise see only the end of the
stream. Weave Net's protocol has no such message, but Weave Net discards gossip unicasts on channels
that it does not have. The notice is therefore a gossip unicast on a channel of Weftnet's own.

Ref: docs/protocol/mesh.md#connections, docs/protocol/mesh.md#dialling.
"""

from __future__ import annotations

import enum
import json
from typing import Final, NamedTuple

import msgspec

from weftnet.base.ip import RECURSIVE_ROUTE
from weftnet.base.names import PeerName
from weftnet.crypto.renewal import EXPIRED
from weftnet.mesh.connection.protocol import Envelope, Tag, encode_envelope
from weftnet.mesh.gossip.gossip import UnicastOnly

CHANNEL: Final = "weft-farewell"
_TEXT_LEN_MAX: Final = 300


class CloseReason(enum.StrEnum):
    """A reason, whose value is its default text.

    Compare with ``is``, since ``==`` would also match the same text sent by a peer.
    """

    SOCKET_ERROR = "socket error"
    END_OF_STREAM = "EOF"
    CLOSED_BY_PEER = "closed by the peer"
    READ_TIMEOUT = "read timeout"
    NO_RESPONSE = "no response to a heartbeat after the peer reconnected"
    PROTOCOL_ERROR = "protocol error"
    PASSWORD_MISMATCH = "password mismatch"
    NOT_A_MEMBER = "not a member"
    LOCKED = "the network was locked; connecting again with host keys"
    JOIN_ANSWERED = "request to join answered"
    NONCES_EXHAUSTED = "nonces exhausted"
    KEY_EXPIRED = EXPIRED
    QUEUE_FULL = "the send queue is full: the peer does not read its messages"
    HANDSHAKE_LIMIT = "too many incomplete handshakes"
    OURSELF = "cannot connect to ourself"
    NAME_COLLISION = "peer names collision"
    UNKNOWN_PEER = "unknown peer"
    TOO_OLD = "the node there runs a release before 0.4.0: upgrade that host to 0.6.0 first"
    NO_OVERLAY = "no overlays in common"
    NO_IPV6 = "the router there forwards only over IPv4: connect to its IPv4 address"
    RECURSIVE = RECURSIVE_ROUTE
    OVERLAY_FAILED = "overlay failed"
    SILENT = "datagrams do not get through; trying the other family of IP"
    REPLACED = "replaced by another connection"
    SUPERSEDED = "replaced by a connection on another route"
    DUPLICATE = "duplicate connection"
    CONNECTION_LIMIT = "connection limit reached"
    SURPLUS = "not needed in a thin mesh"


class DialError(enum.StrEnum):
    """The failures of a dial for which a warning gives the user a specific remedy.

    All other failures get the same remedy as a time-out. Compare the members with ``is``.
    """

    REFUSED = "connection refused"
    NO_ADDRESS = "its name has no address"


class Redial(enum.Enum):
    """When to dial an address again after its connection was closed."""

    BACK_OFF = enum.auto()
    NOW = enum.auto()
    #: Dial with a short back-off, since the cause may be repaired at any moment.
    SOON = enum.auto()
    #: Do not dial until the user adds the address again, or the member list changes.
    NEVER = enum.auto()


class ClosePolicy(NamedTuple):
    """The consequences of a close.

    With ``notify``, the peer is sent a close notice. ``aborted`` means that the peer's router may
    still be running: the data path then keeps its state for a while, and an established connection
    is redialled soon. With ``failure``, status and metrics show the close.
    """

    redial: Redial = Redial.BACK_OFF
    notify: bool = False
    aborted: bool = False
    failure: bool = True


POLICIES: Final = {
    CloseReason.SOCKET_ERROR: ClosePolicy(aborted=True),
    CloseReason.END_OF_STREAM: ClosePolicy(aborted=True),
    CloseReason.CLOSED_BY_PEER: ClosePolicy(),
    # A peer that has timed out has not closed the connection, so datagrams may still get through.
    CloseReason.READ_TIMEOUT: ClosePolicy(notify=True, aborted=True),
    CloseReason.NO_RESPONSE: ClosePolicy(notify=True, aborted=True),
    CloseReason.PROTOCOL_ERROR: ClosePolicy(notify=True),
    CloseReason.PASSWORD_MISMATCH: ClosePolicy(Redial.SOON, notify=True),
    CloseReason.NOT_A_MEMBER: ClosePolicy(Redial.SOON, notify=True),
    CloseReason.LOCKED: ClosePolicy(Redial.NOW, aborted=True, failure=False),
    CloseReason.JOIN_ANSWERED: ClosePolicy(Redial.SOON, failure=False),
    CloseReason.NONCES_EXHAUSTED: ClosePolicy(),
    CloseReason.KEY_EXPIRED: ClosePolicy(Redial.SOON, notify=True),
    CloseReason.QUEUE_FULL: ClosePolicy(aborted=True),
    CloseReason.HANDSHAKE_LIMIT: ClosePolicy(),
    CloseReason.OURSELF: ClosePolicy(Redial.NEVER),
    CloseReason.NAME_COLLISION: ClosePolicy(Redial.NEVER),
    CloseReason.UNKNOWN_PEER: ClosePolicy(),
    CloseReason.TOO_OLD: ClosePolicy(),
    CloseReason.NO_OVERLAY: ClosePolicy(),
    CloseReason.NO_IPV6: ClosePolicy(),
    CloseReason.RECURSIVE: ClosePolicy(),
    CloseReason.OVERLAY_FAILED: ClosePolicy(),
    CloseReason.SILENT: ClosePolicy(Redial.SOON, notify=True),
    # The peer's router uses the old connection until the new one works.
    CloseReason.REPLACED: ClosePolicy(aborted=True),
    CloseReason.SUPERSEDED: ClosePolicy(aborted=True, failure=False),
    CloseReason.DUPLICATE: ClosePolicy(notify=True),
    CloseReason.CONNECTION_LIMIT: ClosePolicy(notify=True),
    # Frames keep using the connection until the new routes avoid it.
    CloseReason.SURPLUS: ClosePolicy(Redial.SOON, notify=True, aborted=True, failure=False),
}


class Closure(NamedTuple):
    """The cause of one close: its reason, and optionally a more specific text in ``detail``.

    ``duplicate_addr`` is the address of another router that has the peer's name.
    """

    reason: CloseReason
    detail: str = ""
    duplicate_addr: str = ""

    @property
    def text(self) -> str:
        """The text for the log, the status and the peer."""
        return self.detail or self.reason

    @property
    def is_redundant(self) -> bool:
        """True if another connection to the peer stays, as when both have dialled at once."""
        return self.reason in (CloseReason.DUPLICATE, CloseReason.REPLACED)

    @property
    def policy(self) -> ClosePolicy:
        """The consequences of the reason."""
        return POLICIES[self.reason]


class CloseNotice(msgspec.Struct, frozen=True):
    """A message with the ``reason`` for closing a connection.

    ``duplicate_addr`` is the address of another router that has the same name as the receiver.
    The flags give these causes:

    - ``full``: the sender is at its connection limit, so a later attempt may succeed.
    - ``silent``: datagrams are lost, so the receiver should try the other IP family.
    - ``surplus``: the mesh is thin (each node has few neighbours), and does not need this link.
    - ``replaced``: another connection between the same two routers stays.
    """

    reason: str
    duplicate_addr: str = ""
    full: bool = False
    silent: bool = False
    surplus: bool = False
    replaced: bool = False

    @property
    def is_timeout(self) -> bool:
        """True if the sender has timed out waiting. The protocol shows that only in the text."""
        return self.reason in (CloseReason.READ_TIMEOUT, CloseReason.NO_RESPONSE)

    @classmethod
    def of(cls, closure: Closure) -> CloseNotice:
        """Return the notice that announces ``closure``."""
        full = closure.reason is CloseReason.CONNECTION_LIMIT
        silent = closure.reason is CloseReason.SILENT
        surplus = closure.reason is CloseReason.SURPLUS
        replaced = closure.reason is CloseReason.DUPLICATE and not closure.duplicate_addr
        return cls(closure.text, closure.duplicate_addr, full, silent, surplus, replaced)

    def encode(self, ourself: PeerName, peer: PeerName) -> bytes:
        """Encode a unicast message to ``peer``, with its tag."""
        fields = {"reason": self.reason, "namesake": self.duplicate_addr, "full": self.full}
        fields |= {"silent": True} if self.silent else {}
        fields |= {"surplus": True} if self.surplus else {}
        fields |= {"replaced": True} if self.replaced else {}
        envelope = Envelope(CHANNEL, ourself, json.dumps(fields).encode(), peer)
        return bytes((Tag.GOSSIP_UNICAST,)) + encode_envelope(envelope)

    @classmethod
    def decode(cls, data: bytes) -> CloseNotice | None:
        """Decode a message of the channel; return None if it is not a valid notice."""
        try:
            found = json.loads(data)
            reason, duplicate = found["reason"], found.get("namesake", "")
            flags = [found.get(key) is True for key in ("full", "silent", "surplus", "replaced")]
        except ValueError, TypeError, KeyError, AttributeError, RecursionError:
            return None
        if not isinstance(reason, str) or not isinstance(duplicate, str):
            return None
        return cls(reason[:_TEXT_LEN_MAX], duplicate[:_TEXT_LEN_MAX], *flags)


class CloseNotices(UnicastOnly):
    """The owner of the channel of close notices. It keeps the last notice until it is taken."""

    def __init__(self) -> None:
        self._received: tuple[PeerName, CloseNotice] | None = None

    def take(self) -> tuple[PeerName, CloseNotice] | None:
        """Return the sender and the notice of the message just read; None if it had none."""
        received, self._received = self._received, None
        return received

    def on_unicast(self, source: PeerName, data: bytes, _now: float) -> None:
        """Keep a notice until :meth:`take`."""
        if (notice := CloseNotice.decode(data)) is not None:
            self._received = source, notice
