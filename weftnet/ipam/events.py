"""The allocator reports results and outgoing messages to its service by these events.

No event reveals state that is not on disk yet: the events that an input causes are buffered until
the input's change is committed (:mod:`weftnet.ipam.store`).

Ref: docs/protocol/addresses.md#address-allocation.
"""

from __future__ import annotations

import msgspec

from weftnet.base.errors import AllocationError
from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr

#: The value of a successful request. ``allocate`` yields a :class:`Cidr`. ``lookup`` yields the
#: ident's addresses, oldest first. ``take_over`` yields the number of addresses gained. All other
#: requests yield None.
Value = Cidr | tuple[Cidr, ...] | int | None


class RequestResult(msgspec.Struct, frozen=True):
    """The result of a request. On success ``error`` is None, and on failure ``value`` is None.

    The error's text is the line that HTTP clients parse, without the prefixes ``Unable to claim:``
    and ``Unable to free:``. RequestCancelledError is reported with the body ``cancelled``.
    """

    request: int
    value: Value = None
    error: AllocationError | None = None


class SendUnicast(msgspec.Struct, frozen=True):
    """A request to send ``data`` to one peer on the channel.

    If the mesh cannot reach the peer, call
    :meth:`weftnet.ipam.allocator.allocator.Allocator.send_failed`.
    """

    peer: PeerName
    data: bytes


class Broadcast(msgspec.Struct, frozen=True):
    """A request to send our state, as ``Allocator.encode_state`` returns it at the time of sending.

    If ``source`` is None, the state goes to every peer as our own broadcast. Otherwise this node
    relays a broadcast of ``source``, and the state follows that peer's broadcast route. If
    ``delta`` is not empty, peers that accept deltas may get the delta in place of the whole state.
    """

    source: PeerName | None = None
    delta: bytes = b""


class AnnounceOutside(msgspec.Struct, frozen=True):
    """A request to broadcast the result of ``OutsideLists.messages`` to all peers."""


class Notice(msgspec.Struct, frozen=True):
    """A line for the log: a warning if ``warning`` is set, else a report of a change of state."""

    text: str
    warning: bool = False


Event = RequestResult | SendUnicast | Broadcast | AnnounceOutside | Notice
