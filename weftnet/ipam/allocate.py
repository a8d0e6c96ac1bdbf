"""The request for any free address of a subnet, and the order in which addresses are chosen.

Ref: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Final

from weftnet.base.errors import OutOfBoundsError
from weftnet.ipam.address import Cidr, subtract
from weftnet.ipam.allocator.allocation_table import cidr_of
from weftnet.ipam.allocator.borrowing import borrowable
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.queue import AWAITS_RING, AddressRequest, RequestQueue
from weftnet.ipam.allocator.subnets import subnet_of, unlikely_fixed
from weftnet.ipam.idents import ANONYMOUS_IDENT, EXPOSE_IDENT, NETWORK_IDENT
from weftnet.ipam.rangeset import RangeSet

if TYPE_CHECKING:
    from weftnet.ipam.allocator.allocator import Allocator

#: Minimum time that an allocation waits for a donation before it takes a recently freed address
#: (see :mod:`weftnet.ipam.allocator.cooldown`).
_DONOR_WAIT_S: Final = 1.0


class Allocate(AddressRequest[Cidr], kw_only=True):
    """A request for an address of the subnet ``cidr``, unless ``ident`` already has one there.

    The ident ``_`` gets a new address each time. The result is the address with the subnet's prefix
    length, OutOfBoundsError, NoAddressError or RequestCancelledError.
    """

    rank = 2
    waits_for: str = "a free address"
    #: The container's name, by which it gets its former address back; "" if it is unknown.
    name: str = ""
    #: The time at which the request first found no address.
    waits_since: float = math.inf

    def start(self, allocator: Allocator, now: float) -> None:
        """Grant, refuse or queue the request."""
        queue, context = allocator.queue, allocator.context
        if not self.admit(context, now):
            return
        queue.dead.pop(self.ident, None)
        if self._respond_if_held(queue):
            return
        if not self.cidr.range.overlaps(context.state.universe):
            text = f"range {self.cidr} out of bounds: {context.options.universe}"
            context.out.fail(self, OutOfBoundsError(text))
        elif not self._allocate(queue, now):
            queue.add(self, now)

    def attempt(self, queue: RequestQueue, now: float) -> bool:
        """Try again, unless an earlier request has just found the subnet exhausted."""
        if self._respond_if_held(queue) or (
            self.cidr not in queue.exhausted and self._allocate(queue, now)
        ):
            return True
        queue.exhausted.add(self.cidr)
        return False

    def _respond_if_held(self, queue: RequestQueue) -> bool:
        """Respond with the address that the ident already has in the subnet; return False if none.

        Unlike in a lookup, the subnet's first and last address count too.

        The bridge gets another address for each of two nested subnets, because a record has one
        prefix length. That length decides which subnet the address serves after a reboot, and
        whether the address belongs to an isolated network that is created later.
        """
        context, subnet = queue.context, self.cidr
        if context.hold_down.is_restoring:
            return False  # another host may have got that address since the backup
        network_of = context.subnets.allocated_for
        for held in (
            () if self.ident == ANONYMOUS_IDENT else context.state.allocations.of(self.ident)
        ):
            if held.ident == NETWORK_IDENT and held.addr in context.contested:
                continue
            if held.ident == EXPOSE_IDENT and held.prefix_len != subnet.prefix_len:
                continue
            if subnet.range.contains(held.addr) and network_of(cidr_of(held)) is network_of(subnet):
                redo = partial(queue.recheck, self, held)
                context.out.respond(self, Cidr(held.addr, subnet.prefix_len), redo)
                return True
        return False

    def _allocate(self, queue: RequestQueue, now: float) -> bool:
        """Grant a free address, or else ask a peer for some; return whether one was granted."""
        context, donations, subnet = queue.context, queue.donations, self.cidr
        if not context.state.ring:
            self.waits_for = AWAITS_RING
            return False
        reserved = context.reservations.skipped_in(subnet.range)
        if others := context.subnets.others_in(subnet.range):
            reserved = others.joined(reserved)
        skipped = reserved
        if gateways := context.subnets.gateways:
            skipped = reserved.joined(gateways.clipped(subnet.range))
        cooling = context.state.cooldown.at(now)
        if cooling and (own := self._former(queue)):
            cooling = cooling.joined(())
            for each in own:
                cooling.remove(each, each + 1)
        addr = self._take_free(queue, skipped.joined(cooling) if cooling else skipped, now)
        if addr is None and cooling and now >= self.waits_since + _DONOR_WAIT_S:
            addr = self._take_free(queue, skipped, now)
        if addr is None:
            self.waits_since = min(self.waits_since, now)
            self.waits_for = f"a free address in {subnet}"
            if context.hold_down.covers(subnet.range):
                self.waits_for += ": the free ones are in hold-down for a few seconds"
                return False
            parts = subtract([subnet.host_range], reserved) if reserved else [subnet.range]
            is_requested = donations.request_space(parts, now)
            is_expected = any(donations.expects(part, now) for part in parts)
            if cooling and not is_expected:
                addr = self._take_free(queue, skipped, now)
            if addr is None and not is_expected and self._borrow(queue, skipped):
                return True
            if addr is None and is_requested:
                return False
            if addr is None and (addr := _take_fixed(context, subnet, skipped, now)) is None:
                if self.ident == NETWORK_IDENT or not _contest_in(context, subnet):
                    donations.log_no_donor(subnet.range, now)
                return False
        context.state.record_allocated(self.record(addr))
        context.out.respond(self, Cidr(addr, subnet.prefix_len))
        return True

    def _former(self, queue: RequestQueue) -> list[int]:
        """List the addresses that the container had in the subnet, the newest first."""
        found = queue.context.state.former.of(self.name or self.ident)
        return list(filter(self.cidr.host_range.contains, found))

    def _take_free(self, queue: RequestQueue, skipped: RangeSet, now: float) -> int | None:
        """Take a free address that is not fixed.

        The ident's previous address comes first, then the container's former one, then an address
        that no container has had, and last the one that another container had longest ago.

        A *fixed* address is one whose last use began with a claim; see ``state.FixedAddresses``.
        """
        state, where, ident = queue.context.state, self.cidr.host_range, self.ident
        fixed = state.fixed.ranges
        avoided = skipped.joined(fixed.clipped(where)) if fixed else skipped
        previous = [
            addr
            for addr in queue.previous.inside(ident, where)
            if addr not in skipped and (addr not in fixed or state.fixed.by_age[addr] == ident)
        ]
        given: Iterable[int] = (addr for addr in self._former(queue) if addr not in avoided)
        used = avoided.joined(state.former.ranges.clipped(where))
        if (network := queue.context.subnets.around(where)) is not None:
            whole = subnet_of(network)
            # Avoid the addresses that users like to choose. That is unnecessary in an `ip_range`,
            # the part of a subnet that the user has set aside for automatic addresses.
            if self.cidr == whole or ident == NETWORK_IDENT:
                free = state.space.fresh_runs(where, now, used)
                given = chain(given, unlikely_fixed(free, whole.range))
        if (found := state.allocate(where, now, chain(previous, given), used)) is not None:
            return found
        oldest = (addr for addr in state.former.by_age if where.contains(addr))
        return state.allocate(where, now, (addr for addr in oldest if addr not in avoided), avoided)

    def _borrow(self, queue: RequestQueue, skipped: RangeSet) -> bool:
        """Borrow an address from a peer that does not respond; return whether one was granted.

        Only isolated networks allow this; see :mod:`weftnet.ipam.allocator.borrowing`.
        """
        if not (free := borrowable(queue.context, self.cidr, skipped, queue.donations.is_lost)):
            return False
        again = {*queue.previous.inside(self.ident, self.cidr.range)} or {*self._former(queue)}
        addr = next(filter(again.__contains__, free), free[0])
        queue.context.state.record_borrowed(self.record(addr))
        queue.context.out.respond(self, Cidr(addr, self.cidr.prefix_len))
        return True


def _take_fixed(context: Context, subnet: Cidr, skipped: RangeSet, now: float) -> int | None:
    """Take the free fixed address that was claimed longest ago, as a last resort.

    Return None if an unreachable peer reports free addresses in the subnet.
    """
    state, where = context.state, subnet.host_range
    if not all(map(context.peers.reachable, context.free_of_peers(subnet.range))):
        return None
    fixed = (addr for addr in state.fixed.by_age if where.contains(addr) and addr not in skipped)
    return state.allocate(where, now, fixed, skipped)


def _contest_in(context: Context, full: Cidr) -> bool:
    """Ask the host to give up its own address in a full subnet; return whether it was asked.

    The host is asked only if it can use the network's anycast gateway address instead.
    """
    network = context.subnets.around(full.range)
    if network is None or network.gateway is None or network.gateway_held:
        return False
    own = (each.addr for each in context.state.allocations.of(NETWORK_IDENT))
    return any(map(context.contest, filter(full.host_range.contains, own)))
