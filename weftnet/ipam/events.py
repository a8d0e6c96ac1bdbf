"""The allocator passes completed requests and outgoing messages to its service as these events.

No event reveals state that is not on disk yet: the events that an input causes are buffered until
the input's change is committed (:mod:`weftnet.ipam.store`).

Ref: docs/protocol/addresses.md#address-allocation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

import msgspec

from weftnet.base.errors import AllocationError
from weftnet.base.names import PeerName

if TYPE_CHECKING:
    from weftnet.ipam.allocator.allocator import Allocator


class Request[T](msgspec.Struct, eq=False, kw_only=True):
    """A request to the allocator, which holds its own result of type ``T``.

    Each request is submitted once, and comes back as an event once. Only then is it done: until
    then a failed commit or a cancellation may still change ``value`` and ``error``.

    The error's text is the line that HTTP clients parse, without the prefixes ``Unable to claim:``
    and ``Unable to free:``. RequestCancelledError is reported with the body ``cancelled``.
    """

    is_done: bool = False
    value: T | None = None
    error: AllocationError | None = None

    def start(self, allocator: Allocator, now: float, /) -> None:
        """Complete the request, or make it wait."""
        raise NotImplementedError

    def cancel(self, _allocator: Allocator, _now: float, /) -> None:
        """Withdraw the request, which is not done yet. By default it takes its course."""

    def result(self) -> T:
        """Return the value of a request that is done, or raise its error."""
        if self.error is not None:
            raise self.error
        return cast("T", self.value)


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


Event = Request[Any] | SendUnicast | Broadcast | AnnounceOutside | Notice
