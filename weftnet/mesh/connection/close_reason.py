"""The reasons for closing a connection, and what follows from each.

Source of truth: docs/protocol/mesh.md#connections, docs/protocol/mesh.md#dialling.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from weftnet.crypto.renewal import EXPIRED


class CloseReason(enum.StrEnum):
    """A reason with its default text. Compare by ``is``: a peer may send the same text."""

    SOCKET_ERROR = "socket error"
    END_OF_STREAM = "EOF"
    CLOSED_BY_PEER = "closed by the peer"
    READ_TIMEOUT = "read timeout"
    NO_RESPONSE = "no response to a heartbeat after the peer reconnected"
    PROTOCOL_ERROR = "protocol error"
    PASSWORD_MISMATCH = "password mismatch"
    NONCES_EXHAUSTED = "nonces exhausted"
    KEY_EXPIRED = EXPIRED
    QUEUE_FULL = "the send queue is full: the peer does not read its messages"
    HANDSHAKE_LIMIT = "too many incomplete handshakes"
    OURSELF = "cannot connect to ourself"
    NAME_COLLISION = "peer names collision"
    UNKNOWN_PEER = "unknown peer"
    NO_OVERLAY = "no overlays in common"
    NO_IPV6 = "the router there forwards only over IPv4: connect to its IPv4 address, or update it"
    OVERLAY_FAILED = "overlay failed"
    SILENT = "datagrams do not get through; trying the other family of IP"
    REPLACED = "replaced by another connection"
    DUPLICATE = "duplicate connection"
    CONNECTION_LIMIT = "connection limit reached"
    SURPLUS = "not needed in a thin mesh"


class Redial(enum.Enum):
    """When to dial an address again after its connection was closed."""

    BACK_OFF = enum.auto()
    #: With a short back-off, since the cause may be repaired at any moment.
    SOON = enum.auto()
    #: Not until the user adds the address again.
    NEVER = enum.auto()


class ClosePolicy(NamedTuple):
    """The consequences of a close.

    ``notify``: the peer is sent a close notice. ``aborted``: the peer's router may still run, so
    the data path keeps its state for a while, and an established connection is redialled soon.
    ``failure``: status and metrics show the close.
    """

    redial: Redial = Redial.BACK_OFF
    notify: bool = False
    aborted: bool = False
    failure: bool = True


POLICIES: Final = {
    CloseReason.SOCKET_ERROR: ClosePolicy(aborted=True),
    CloseReason.END_OF_STREAM: ClosePolicy(aborted=True),
    CloseReason.CLOSED_BY_PEER: ClosePolicy(),
    # a silent peer has not closed the connection: datagrams may still get through
    CloseReason.READ_TIMEOUT: ClosePolicy(notify=True, aborted=True),
    CloseReason.NO_RESPONSE: ClosePolicy(notify=True, aborted=True),
    CloseReason.PROTOCOL_ERROR: ClosePolicy(notify=True),
    CloseReason.PASSWORD_MISMATCH: ClosePolicy(Redial.SOON, notify=True),
    CloseReason.NONCES_EXHAUSTED: ClosePolicy(),
    CloseReason.KEY_EXPIRED: ClosePolicy(Redial.SOON, notify=True),
    CloseReason.QUEUE_FULL: ClosePolicy(),
    CloseReason.HANDSHAKE_LIMIT: ClosePolicy(),
    CloseReason.OURSELF: ClosePolicy(Redial.NEVER),
    CloseReason.NAME_COLLISION: ClosePolicy(Redial.NEVER),
    CloseReason.UNKNOWN_PEER: ClosePolicy(),
    CloseReason.NO_OVERLAY: ClosePolicy(),
    CloseReason.NO_IPV6: ClosePolicy(),
    CloseReason.OVERLAY_FAILED: ClosePolicy(),
    CloseReason.SILENT: ClosePolicy(Redial.SOON, notify=True),
    # the peer's router uses the old connection until the new one works
    CloseReason.REPLACED: ClosePolicy(aborted=True),
    CloseReason.DUPLICATE: ClosePolicy(notify=True),
    CloseReason.CONNECTION_LIMIT: ClosePolicy(notify=True),
    # frames use the connection until the routes go round it
    CloseReason.SURPLUS: ClosePolicy(Redial.SOON, notify=True, aborted=True, failure=False),
}


class Closure(NamedTuple):
    """One close: its reason, and a more specific text than the reason's own, if there is one.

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
    def policy(self) -> ClosePolicy:
        """The consequences of the reason."""
        return POLICIES[self.reason]
