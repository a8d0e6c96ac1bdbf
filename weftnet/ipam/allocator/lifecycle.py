"""This module handles dead containers, take-overs of dead peers, and this node's own departure.

Before a node takes over a dead peer's ranges (``rmpeer``), it queries other peers for their rings.
Another peer may already have taken over the ranges, or may have been granted a part of them before
the owner died. Without the query, two nodes could own the same addresses (Weave Net's issues #3190
and #3632).

A node that leaves hands its ranges to another peer, its *heir*. It first announces its departure,
and waits for the announcements of nodes that leave at the same moment. Otherwise two leaving nodes
could hand their ranges to each other. Until its process ends, the node also hands on any range
that it receives later.

Ref: docs/protocol/addresses.md#life-of-a-node.
"""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING, Final

import msgspec

from weftnet.base.errors import AllocationError, RequestCancelledError, TakeOverRefusedError
from weftnet.base.names import PeerName
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import Donations
from weftnet.ipam.allocator.hold_down import HOLD_DOWN_S
from weftnet.ipam.allocator.queue import AddressRequest, RequestQueue
from weftnet.ipam.events import Request

if TYPE_CHECKING:
    from weftnet.ipam.allocator.allocator import Allocator

#: Seconds to wait for other peers' rings before a take-over.
INQUIRY_S: Final = 3.0
#: Maximum number of peers that are queried. A sample is enough, because any one peer has most of
#: the updates, and each response is a whole ring.
INQUIRY_PEERS: Final = 16
#: Seconds to wait for a peer that has just died to leave the topology, which takes about a second.
DEPARTURE_S: Final = 2.0
#: Seconds to wait for the announcements of other leaving nodes. A message takes much less time.
LEAVING_S: Final = 1.0


class TakeOver(Request[int]):
    """A request to take over a dead peer's ranges (``rmpeer``).

    ``peer`` is a name or nickname. The result is the number of addresses gained, which is 0 if no
    such peer owns addresses. Reachable peers are first queried for their rings, which takes a few
    seconds if one does not respond.

    The result is TakeOverRefusedError if several peers have the nickname. Unless ``force`` is set,
    that is also the result if the peer is reachable or is in ``forwarding``. The peers in
    ``forwarding`` still forward frames although their control is down.
    """

    peer: str
    force: bool = False
    forwarding: Container[int] = ()

    def start(self, allocator: Allocator, now: float) -> None:
        """Refuse the request, or query the peers."""
        allocator.lifecycle.take_over(self, now, self.forwarding)

    def cancel(self, allocator: Allocator, _now: float) -> None:
        """Fail the request if it still waits."""
        if allocator.lifecycle.take_overs.pop(self, None) is not None:
            allocator.context.out.fail(self, RequestCancelledError("take-over cancelled"))


class Shutdown(Request[None]):
    """A request to hand our ranges to another peer, and to cancel all other requests.

    With ``persistent`` the node allocates nothing even after a restart, until a :class:`Resume`.
    Its containers keep running, so it goes on announcing their addresses.
    """

    persistent: bool = False

    def start(self, allocator: Allocator, now: float) -> None:
        """Begin to leave."""
        allocator.lifecycle.shutdown(self, now)


class Resume(Request[None]):
    """A request to allocate again after a :class:`Shutdown`, or after a restore without peers."""

    def start(self, allocator: Allocator, now: float) -> None:
        """Resume, and request space from other peers."""
        allocator.lifecycle.resume(self)
        if allocator.context.hold_down.is_restoring:
            allocator.context.hold_down.ring_received(now)
        allocator.shares.renew()
        allocator.retry(now)


class _Inquiry(msgspec.Struct):
    """What a take-over waits for, at most until ``until``.

    Normally it waits for the rings of the peers in ``silent``. If ``departing`` is set, it first
    waits for that peer to disappear from the topology, and has not queried any peer yet.
    """

    until: float
    silent: set[int]
    departing: int | None = None


class Lifecycle:
    """The handling of dead containers, dead peers and the node's own departure."""

    def __init__(self, context: Context, queue: RequestQueue, donations: Donations) -> None:
        self._context = context
        self._queue = queue
        self._donations = donations
        self.take_overs: dict[TakeOver, _Inquiry] = {}
        #: The request to leave, and the time at which this node leaves.
        self._leaving: tuple[Shutdown, float] | None = None
        self._is_removed = False
        self._heirs: set[int] = set()

    # --- containers ------------------------------------------------------------------------------

    def died(self, ident: str, now: float) -> None:
        """Cancel a container's requests; keep its addresses a while, as it may be restarting."""
        for request in self._queue.of(AddressRequest):
            if request.ident == ident:
                self._queue.cancel(request)
        if any(held.is_container for held in self._context.state.allocations.of(ident)):
            self._queue.dead[ident] = now

    def free_expired(self, now: float) -> None:
        """Free the addresses of containers that have been dead for long enough."""
        retention_s = self._context.options.dead_retention_s
        gone = [dead for dead, since in self._queue.dead.items() if since + retention_s <= now]
        for ident in gone:
            if self._queue.free_all(ident, now):
                # Keep the container listed, so that it is freed again if the commit fails.
                self._queue.dead[ident] = now
        if gone:
            self._queue.retry(now)

    def next_expiry(self) -> float | None:
        """Return the time at which the next dead container's addresses are to be freed."""
        first = min(self._queue.dead.values(), default=None)
        return None if first is None else first + self._context.options.dead_retention_s

    # --- peers -----------------------------------------------------------------------------------

    def take_over(self, request: TakeOver, now: float, forwarding: Container[int] = ()) -> None:
        """Take over a dead peer's ranges, once the reachable peers have sent their rings."""
        context = self._context
        peer = self._named(request)
        if peer is None:
            return
        if context.stopped:
            context.out.fail(request, _left())
            return
        if peer in forwarding and not request.force:
            refusal = (
                f"peer {request.peer} still forwards frames, although its control is down: its "
                "addresses are in use; restart or stop its node first"
            )
            context.out.fail(request, TakeOverRefusedError(refusal))
            return
        if context.peers.reachable(peer) and not request.force:
            self.take_overs[request] = _Inquiry(now + DEPARTURE_S, set(), departing=peer)
            return
        asked = context.peers.taking_part(context.state.ring.peers())
        if len(asked) > INQUIRY_PEERS:
            asked = context.rng.sample(asked, INQUIRY_PEERS)
        self.take_overs[request] = _Inquiry(now + INQUIRY_S, set(asked))
        for other in asked:
            self._donations.inquire(other)
        self._take_over_if_ready(request, now)

    def _named(self, request: TakeOver) -> int | None:
        """Return the peer to take over; if there is none, complete the request and return None."""
        state, peers, out = self._context.state, self._context.peers, self._context.out
        # Try the text as a peer name first, since any peer could use that name as its nickname.
        try:
            named = [int(PeerName.parse(request.peer))]
        except ValueError:
            named = peers.named(request.peer, state.ring.peers())
        if len(named) > 1:
            names = ", ".join(
                f"{PeerName.from_int(candidate)} is "
                + (
                    "reachable"
                    if candidate == state.peer or peers.reachable(candidate)
                    else "unreachable"
                )
                for candidate in named
            )
            refusal = f"several peers are called {request.peer}: {names}; give the peer name"
            out.fail(request, TakeOverRefusedError(refusal))
            return None
        peer = named[0] if named else None
        if peer is None or peer == state.peer or peer not in state.ring.peers():
            out.respond(request, 0)
            return None
        return peer

    def peer_responded(self, peer: int, now: float) -> None:
        """Record that a peer has sent its ring, or is unreachable."""
        for request, inquiry in list(self.take_overs.items()):
            inquiry.silent.discard(peer)
            self._take_over_if_ready(request, now)

    def topology_changed(self, now: float) -> None:
        """Stop waiting for peers that have become unreachable."""
        reachable = self._context.peers.reachable
        for request, inquiry in list(self.take_overs.items()):
            if inquiry.departing is not None:
                if not reachable(inquiry.departing):
                    del self.take_overs[request]
                    self.take_over(request, now)
                continue
            inquiry.silent = {peer for peer in inquiry.silent if reachable(peer)}
            self._take_over_if_ready(request, now)

    def expire(self, now: float) -> None:
        """Finish take-overs that have waited long enough, and leave if it is time."""
        if self._leaving is not None and self._leaving[1] <= now:
            self._leave(now)
        for request in list(self.take_overs):
            self._take_over_if_ready(request, now)

    def next_deadline(self) -> float | None:
        """Return the time at which a take-over stops waiting, or this node leaves."""
        moments = [inquiry.until for inquiry in self.take_overs.values()]
        if self._leaving is not None:
            moments.append(self._leaving[1])
        return min(moments, default=None)

    def _take_over_if_ready(self, request: TakeOver, now: float) -> None:
        inquiry = self.take_overs[request]
        if now < inquiry.until and (inquiry.silent or inquiry.departing is not None):
            return
        del self.take_overs[request]
        # Resolve the name again: the received rings may have changed the peers and their ranges.
        peer = self._named(request)
        if peer is None:
            return
        context = self._context
        if context.peers.reachable(peer) and not request.force:
            refusal = (
                f"peer {request.peer} is reachable: its addresses are in use; "
                "if its host has just failed, try again in a minute"
            )
            context.out.fail(request, TakeOverRefusedError(refusal))
            return
        free_before = context.state.space.free_in(context.state.universe)
        gained = context.state.take_over(peer)
        context.state.cooldown.begin(gained, now)
        if len(context.state.ring.peers()) > 1 or context.peers.known or context.hold_down:
            context.hold_down.begin(gained, now + HOLD_DOWN_S)
        if not context.peers.reachable(peer):
            context.peers.forget([PeerName.from_int(peer)], set())
            context.outside.forget(peer)
        context.gossip_changed()
        context.out.broadcast(gained)
        free = context.state.space.free_in(context.state.universe)
        context.out.respond(request, free - free_before)
        self._queue.retry(now)

    def shutdown(self, request: Shutdown, now: float) -> None:
        """Stop allocating, and hand all of our ranges to another peer soon."""
        context = self._context
        self._is_removed = not request.persistent
        if request.persistent:
            context.state.owed_drained = True
        if self._leaving is not None:
            context.out.respond(request, None)
            return
        context.stopped = True
        for waiting in self._queue.waiting():
            self._queue.cancel(waiting)
        for take_over in self.take_overs:
            context.out.fail(take_over, _left())
        self.take_overs.clear()
        context.election.over()
        self._leaving = request, now + LEAVING_S
        if context.peers.known and context.state.ring:
            context.outside.announce_leaving()
        else:
            self._leave(now)

    def resume(self, request: Resume) -> None:
        """Allocate again, from space that other peers donate."""
        context = self._context
        if self._leaving is not None:
            context.out.fail(request, AllocationError("this node is still handing its space over"))
            return
        context.stopped = context.outside.leaving = False
        context.state.owed_drained = False
        self._heirs.clear()
        context.out.respond(request, None)

    def _leave(self, now: float) -> None:
        assert self._leaving is not None
        request, self._leaving = self._leaving[0], None
        self._hand_over(now)
        self._context.out.respond(request, None)

    def hand_on(self, now: float) -> None:
        """Hand on space that has become ours after this node left."""
        if self._context.stopped and self._leaving is None:
            self._hand_over(now)

    def _hand_over(self, now: float) -> None:
        context = self._context
        state = context.state
        if not (owned := state.ring.owned(state.peer)):
            return
        heir = context.peers.heir(state.ring.heir, self._heirs)
        if heir:
            # Do not choose this heir again during this departure: if it hands the ranges back, it
            # has left too.
            self._heirs.add(heir)
            state.hand_over(heir, now, keeps_used=not self._is_removed)
            context.out.broadcast(owned)
            if context.peers.reachable(heir):
                context.out.send_state(PeerName.from_int(heir))


def _left() -> TakeOverRefusedError:
    return TakeOverRefusedError("this node has left the network and cannot take over addresses")
