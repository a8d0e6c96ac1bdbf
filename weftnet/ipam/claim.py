"""The request for one specific address, which its owner in the ring has to grant.

Ref: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Final

from weftnet.base.errors import ClaimConflictError
from weftnet.base.names import PeerName
from weftnet.ipam.address import Range, format_address
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import REQUEST_TIMEOUT_S
from weftnet.ipam.allocator.queue import AWAITS_RING, AddressRequest, RequestQueue
from weftnet.ipam.idents import ANONYMOUS_IDENT, EXPOSE_IDENT, NETWORK_IDENT
from weftnet.ipam.store import Allocation

if TYPE_CHECKING:
    from weftnet.ipam.allocator.allocator import Allocator

#: Maximum number of attempts to claim an address from an unreachable owner. The attempts are
#: REQUEST_TIMEOUT_S apart.
_TRIES_MAX: Final = 5


class Claim(AddressRequest[None], kw_only=True):
    """A request to record that ``ident`` uses the address ``cidr``.

    An address outside the range is recorded on this host only. With ``no_error_on_unknown`` the
    address is recorded even if its owner is unknown, unreachable or does not respond. The address
    is then requested from the owner later, and the owner may still deny it. The result is None,
    ClaimConflictError, NoAddressError or RequestCancelledError.
    """

    rank = 1
    waits_for: str = "the address"
    no_error_on_unknown: bool = False
    tries: int = 0
    #: The time from which the next attempt is counted in ``tries``. Every local event causes an
    #: attempt, but only attempts that are some time apart show that the owner stays unreachable.
    counts_from: float = -math.inf
    #: The time from which ``no_error_on_unknown`` no longer waits for the owner's response.
    record_at: float = math.inf

    def start(self, allocator: Allocator, now: float) -> None:
        """Grant, refuse or queue the claim."""
        queue = allocator.queue
        if not self.admit(queue.context, now):
            return
        self.record_at = now + REQUEST_TIMEOUT_S
        if not self.attempt(queue, now):
            queue.add(self, now)
        elif self.cidr.addr in queue.context.state.unconfirmed:
            queue.need_ring(now)

    def attempt(self, queue: RequestQueue, now: float) -> bool:
        """Grant or refuse the claim if that can be decided now, or else ask the address's owner."""
        context, cidr, addr = queue.context, self.cidr, self.cidr.addr
        state, needs_consent = context.state, not self.no_error_on_unknown
        if needs_consent and context.hold_down.is_restoring:
            return False
        if (held := state.allocations.at(addr)) is not None:
            return self._claim_held(queue, held)
        if (network := context.subnets.intruded_by(cidr)) is not None:
            text = f'address {cidr} belongs to the network "{network.name}" ({network.subnet})'
            return self._refuse(context, f"{text}, and is only for its containers")
        # A container that takes such an address is disconnected, but a bridge cannot be.
        for user in context.outside.keepers(addr) if self.ident == EXPOSE_IDENT else ():
            if name := queue.container_at(PeerName.from_int(user), addr):
                text = f"address {cidr} is in use by container {name} on {context.peers.nick(user)}"
                return self._refuse(context, text)
        single = Range(addr, addr + 1)
        # In an isolated network, a host may have borrowed the address while its owner was down.
        is_shared = needs_consent and context.subnets.around(single) is not None
        for user in context.outside.users(addr) if needs_consent else ():
            is_used = is_shared or queue.container_at(PeerName.from_int(user), addr)
            if is_used and context.peers.reachable(user):
                return self._claim_borrowed(queue, user, now)
        if is_shared and context.hold_down.covers(single):
            self.waits_for = f"the end of the hold-down of {cidr}"
            return False
        if not state.universe.contains(addr) or state.is_mine(addr) or addr in state.leased:
            return self._grant(queue)
        self.waits_for, is_asked = AWAITS_RING, False
        if state.ring:
            owner = state.ring.owner(addr)
            self.waits_for = self._owned_by(context, owner)
            if now >= self.counts_from:
                self.tries += 1
                self.counts_from = now + REQUEST_TIMEOUT_S
            is_asked = queue.donations.request_address(addr, owner, now)
            if is_shared and queue.donations.is_lost(owner):
                return self._grant(queue)
        if not needs_consent and (not is_asked or now >= self.record_at):
            return self._grant(queue)
        if not is_asked and self.tries > _TRIES_MAX:
            return self._refuse(context, f"{self.waits_for} - it cannot be reached")
        return False

    def _claim_borrowed(self, queue: RequestQueue, user: int, now: float) -> bool:
        """Handle a claim of an address that the peer ``user`` has borrowed.

        Return True if the claim is refused. Return False if the claim waits, because the address
        may be that host's own, which the host can give up.
        """
        state, addr = queue.context.state, self.cidr.addr
        is_container = queue.container_at(PeerName.from_int(user), addr)
        if is_container or not state.ring or state.is_mine(addr):
            return self._refuse(queue.context, self.used_by(queue, user))
        self.waits_for = self._owned_by(queue.context, user)
        queue.donations.request_address(addr, user, now)
        return False

    def _claim_held(self, queue: RequestQueue, held: Allocation) -> bool:
        """Decide about an address that is in use here; return False if the claim has to wait."""
        context, cidr = queue.context, self.cidr
        is_inside = context.state.universe.contains(cidr.addr)
        if self.ident in (held.ident, ANONYMOUS_IDENT):
            queue.dead.pop(self.ident, None)
            context.out.respond(self, None, partial(queue.recheck, self, held))
        elif not context.subnets.intruded_by(cidr) and context.contest(cidr.addr):
            self.waits_for = f"the host to move away from {cidr}"
            return False
        elif not is_inside and held.ident in queue.dead:
            context.state.rename(Allocation(*cidr, self.ident, self.is_container))
            context.out.respond(self, None)
        elif not is_inside:
            self._refuse(context, f"address {cidr} already in use by {_holder(queue, held)}")
        elif held.ident == format_address(cidr.addr):
            self._refuse(context, f"address {cidr} already in use")
        else:
            self._refuse(context, f"address {cidr} is already owned by {_holder(queue, held)}")
        return True

    def _grant(self, queue: RequestQueue) -> bool:
        queue.context.state.record_claimed(self.record(self.cidr.addr))
        queue.dead.pop(self.ident, None)
        queue.context.out.respond(self, None)
        return True

    def _refuse(self, context: Context, reason: str) -> bool:
        context.out.fail(self, ClaimConflictError(reason))
        return True

    def used_by(self, queue: RequestQueue, peer: int) -> str:
        """Return the reason for a refusal because a peer uses the address."""
        text = f"{self._owned_by(queue.context, peer)} - it is in use there"
        name = queue.container_at(PeerName.from_int(peer), self.cidr.addr)
        return f"{text} by container {name}" if name else text

    def _owned_by(self, context: Context, owner: int) -> str:
        # Clients expect this form of the peer's name.
        who, nick = PeerName.from_int(owner), context.peers.nick(owner)
        return f"address {self.cidr} is owned by other peer {who}{f' ({nick})' if nick else ''}"


def _holder(queue: RequestQueue, held: Allocation) -> str:
    """Describe who uses an address, for an error message.

    An ident with a colon is internal to the node, so the container's name replaces it.
    """
    options = queue.context.options
    if held.ident == NETWORK_IDENT:
        return f"the host {options.nick}, as the gateway of its containers on that network"
    name = queue.container_at(options.name, held.addr)
    if not name or held.ident.startswith(name):
        return held.ident
    container = f"container {name} on {options.nick}"
    return container if ":" in held.ident else f"{held.ident} ({container})"
