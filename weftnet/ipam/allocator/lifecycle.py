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

from collections.abc import Collection, Container
from typing import Final

import msgspec

from weftnet.base.errors import AllocationError, RequestCancelledError, TakeOverRefusedError
from weftnet.base.names import PeerName
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import Donations
from weftnet.ipam.allocator.hold_down import HOLD_DOWN_S
from weftnet.ipam.allocator.requests import Requests

#: Seconds to wait for other peers' rings before a take-over.
INQUIRY_S: Final = 3.0
#: Maximum number of peers that are queried. A sample is enough, because any one peer has most of
#: the updates, and each response is a whole ring.
INQUIRY_PEERS: Final = 16
#: Seconds to wait for a peer that has just died to leave the topology, which takes about a second.
DEPARTURE_S: Final = 2.0
#: Seconds to wait for the announcements of other leaving nodes. A message takes much less time.
LEAVING_S: Final = 1.0


class _TakeOver(msgspec.Struct):
    """A pending take-over of the peer that the user has named by ``text``.

    Normally it waits for the rings of the peers in ``silent``. If ``departing`` is set, it first
    waits for that peer to disappear from the topology, and has not queried any peer yet.
    """

    text: str
    force: bool
    until: float
    silent: set[int]
    departing: int | None = None


class Lifecycle:
    """The handling of dead containers, dead peers and the node's own departure."""

    def __init__(self, context: Context, requests: Requests, donations: Donations) -> None:
        self._context = context
        self._requests = requests
        self._donations = donations
        self._take_overs: dict[int, _TakeOver] = {}
        #: The number of the request to leave, and the time at which this node leaves.
        self._leaving: tuple[int, float] | None = None
        self._is_removed = False
        self._heirs: set[int] = set()

    # --- containers ------------------------------------------------------------------------------

    def started(self, ident: str) -> None:
        """Forget that a container was reported dead."""
        self._requests.dead.pop(ident, None)

    def died(self, ident: str, now: float) -> None:
        """Cancel a container's requests; keep its addresses a while, as it may be restarting."""
        self._requests.cancel_where(lambda pending: pending.ident == ident)
        if self._is_container(ident):
            self._requests.dead[ident] = now

    def prune(self, running: Collection[str], now: float) -> None:
        """Free the addresses of containers that are not running."""
        alive = set(running)
        # Use a dict, not a set, to keep the order of age: freed addresses are reused in this order.
        gone = dict.fromkeys(
            allocation.ident
            for allocation in self._context.state.allocations
            if allocation.is_container and allocation.ident not in alive
        )
        for ident in gone:
            self._requests.free_all(ident, now)
        if gone:
            self._requests.retry_waiting(now)

    def free_expired(self, now: float) -> None:
        """Free the addresses of containers that have been dead for long enough."""
        retention_s = self._context.options.dead_retention_s
        gone = [dead for dead, since in self._requests.dead.items() if since + retention_s <= now]
        for ident in gone:
            if self._requests.free_all(ident, now):
                # Keep the container listed, so that it is freed again if the commit fails.
                self._requests.dead[ident] = now
        if gone:
            self._requests.retry_waiting(now)

    def next_expiry(self) -> float | None:
        """Return the time at which the next dead container's addresses are to be freed."""
        first = min(self._requests.dead.values(), default=None)
        return None if first is None else first + self._context.options.dead_retention_s

    def _is_container(self, ident: str) -> bool:
        return any(
            allocation.is_container for allocation in self._context.state.allocations.of(ident)
        )

    # --- peers -----------------------------------------------------------------------------------

    def take_over(
        self, request: int, text: str, now: float, *, force: bool, forwarding: Container[int] = ()
    ) -> None:
        """Take over a dead peer's ranges, once the reachable peers have sent their rings."""
        context = self._context
        peer = self._named(request, text)
        if peer is None:
            return
        if context.stopped:
            context.out.fail(request, _left())
            return
        if peer in forwarding and not force:
            refusal = (
                f"peer {text} still forwards frames, although its control is down: its addresses "
                "are in use; restart or stop its node first"
            )
            context.out.fail(request, TakeOverRefusedError(refusal))
            return
        if context.peers.reachable(peer) and not force:
            take_over = _TakeOver(text, force, now + DEPARTURE_S, set(), departing=peer)
            self._take_overs[request] = take_over
            return
        asked = context.peers.taking_part(context.state.ring.peers())
        if len(asked) > INQUIRY_PEERS:
            asked = context.rng.sample(asked, INQUIRY_PEERS)
        take_over = _TakeOver(text, force, now + INQUIRY_S, set(asked))
        self._take_overs[request] = take_over
        for other in asked:
            self._donations.inquire(other)
        self._take_over_if_ready(request, take_over, now)

    def _named(self, request: int, text: str) -> int | None:
        """Return the peer to take over; if there is none, complete the request and return None."""
        state, peers, out = self._context.state, self._context.peers, self._context.out
        # Try the text as a peer name first, since any peer could use that name as its nickname.
        peer = _parse(text)
        named = peers.named(text, state.ring.peers()) if peer is None else [peer]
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
            refusal = f"several peers are called {text}: {names}; give the peer name"
            out.fail(request, TakeOverRefusedError(refusal))
            return None
        peer = named[0] if named else None
        if peer is None or peer == state.peer or peer not in state.ring.peers():
            out.respond(request, 0)
            return None
        return peer

    def _refuse_reachable(self, request: int, text: str) -> None:
        refusal = (
            f"peer {text} is reachable: its addresses are in use; "
            "if its host has just failed, try again in a minute"
        )
        self._context.out.fail(request, TakeOverRefusedError(refusal))

    def peer_responded(self, peer: int, now: float) -> None:
        """Record that a peer has sent its ring, or is unreachable."""
        for request, take_over in list(self._take_overs.items()):
            take_over.silent.discard(peer)
            self._take_over_if_ready(request, take_over, now)

    def topology_changed(self, now: float) -> None:
        """Stop waiting for peers that have become unreachable."""
        reachable = self._context.peers.reachable
        for request, take_over in list(self._take_overs.items()):
            if take_over.departing is not None:
                if not reachable(take_over.departing):
                    del self._take_overs[request]
                    self.take_over(request, take_over.text, now, force=take_over.force)
                continue
            take_over.silent = {peer for peer in take_over.silent if reachable(peer)}
            self._take_over_if_ready(request, take_over, now)

    def expire(self, now: float) -> None:
        """Finish take-overs that have waited long enough, and leave if it is time."""
        if self._leaving is not None and self._leaving[1] <= now:
            self._leave(now)
        for request, take_over in list(self._take_overs.items()):
            self._take_over_if_ready(request, take_over, now)

    def cancel(self, request: int) -> bool:
        """Cancel a take-over whose caller has left; return whether there was one."""
        if self._take_overs.pop(request, None) is None:
            return False
        self._context.out.fail(request, RequestCancelledError("take-over cancelled"))
        return True

    def next_deadline(self) -> float | None:
        """Return the time at which a take-over stops waiting, or this node leaves."""
        moments = [take_over.until for take_over in self._take_overs.values()]
        if self._leaving is not None:
            moments.append(self._leaving[1])
        return min(moments, default=None)

    def _take_over_if_ready(self, request: int, take_over: _TakeOver, now: float) -> None:
        if now < take_over.until and (take_over.silent or take_over.departing is not None):
            return
        del self._take_overs[request]
        # Resolve the name again: the received rings may have changed the peers and their ranges.
        peer = self._named(request, take_over.text)
        if peer is None:
            return
        context = self._context
        if context.peers.reachable(peer) and not take_over.force:
            self._refuse_reachable(request, take_over.text)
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
        self._requests.retry_waiting(now)

    def shutdown(self, request: int, now: float, *, persistent: bool) -> None:
        """Stop allocating, and hand all of our ranges to another peer soon.

        With ``persistent`` the node allocates nothing even after a restart, until :meth:`resume`.
        Its containers keep running, so it goes on announcing their addresses.
        """
        context = self._context
        self._is_removed = not persistent
        if persistent:
            context.state.owed_drained = True
        if self._leaving is not None:
            context.out.respond(request)
            return
        context.stopped = True
        self._requests.cancel_where(lambda _: True, primes=True)
        for waiting in self._take_overs:
            context.out.fail(waiting, _left())
        self._take_overs.clear()
        context.election.over()
        self._leaving = request, now + LEAVING_S
        if context.peers.known and context.state.ring:
            context.outside.announce_leaving()
        else:
            self._leave(now)

    def resume(self, request: int) -> None:
        """Allocate again, from space that other peers donate."""
        context = self._context
        if self._leaving is not None:
            context.out.fail(request, AllocationError("this node is still handing its space over"))
            return
        context.stopped = context.outside.leaving = False
        context.state.owed_drained = False
        self._heirs.clear()
        context.out.respond(request)

    def _leave(self, now: float) -> None:
        assert self._leaving is not None
        request, self._leaving = self._leaving[0], None
        self._hand_over(now)
        self._context.out.respond(request)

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


def _parse(text: str) -> int | None:
    try:
        return int(PeerName.parse(text))
    except ValueError:
        return None
