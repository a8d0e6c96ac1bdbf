"""The events that the allocator emits to its service.

No event shows a state that is not durable yet: the events of an input are buffered until its change
was committed (:mod:`weftnet.ipam.store`). Source of truth:
docs/protocol/addresses.md#address-allocation.
"""

from __future__ import annotations

import msgspec

from weftnet.base.errors import AllocationError
from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr

#: The result of a request: a :class:`Cidr` for allocate, the ident's addresses, oldest first, for
#: lookup, the number of addresses gained for take_over, None for the others.
Value = Cidr | tuple[Cidr, ...] | int | None


class RequestResult(msgspec.Struct, frozen=True):
    """The result of a request: ``error`` None means success; otherwise ``value`` is None.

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

    Without a ``source`` the state goes to every peer as our own broadcast. With a ``source`` it
    follows the broadcast route of that peer, whose broadcast we relay. Peers that read deltas may
    get ``delta`` in place of the state, unless it is empty.
    """

    source: PeerName | None = None
    delta: bytes = b""


class AnnounceOutside(msgspec.Struct, frozen=True):
    """A request to broadcast the result of ``OutsideLists.messages`` to all peers."""


class Notice(msgspec.Struct, frozen=True):
    """A line for the operator: a ``warning``, or just a change of state."""

    text: str
    warning: bool = False


Event = RequestResult | SendUnicast | Broadcast | AnnounceOutside | Notice
