"""This module serves this host's requests for addresses, and queues the requests that must wait.

There are three kinds of request that can wait. A *prime* waits until the ring is initialised, a
*claim* asks for one specific address, and an *allocation* asks for any address of a subnet. Each
address is recorded under an *ident*, such as a container's ID.

A request is tried when it arrives. If it can be neither granted nor refused, it is queued. It is
retried when the ring changes, when an address is freed, and periodically. Primes are retried first,
then claims, then allocations.

Ref: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Final

import msgspec

from weftnet.base.errors import (
    AllocationError,
    ClaimConflictError,
    NoAddressError,
    NotHeldError,
    OutOfBoundsError,
    PoolExhaustedError,
    RequestCancelledError,
)
from weftnet.base.names import PeerName
from weftnet.ipam.address import Cidr, Range, format_address, subtract
from weftnet.ipam.allocator.allocation_table import IDENT_LEN_MAX, cidr_of
from weftnet.ipam.allocator.borrowing import borrowable
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import REQUEST_TIMEOUT_S, Donations
from weftnet.ipam.allocator.event_buffer import Redo
from weftnet.ipam.allocator.lookups import ContainerAt
from weftnet.ipam.allocator.subnets import subnet_of, unlikely_fixed
from weftnet.ipam.events import RequestResult
from weftnet.ipam.idents import EXPOSE_IDENT, NETWORK_IDENT
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.store import Allocation
from weftnet.ipam.wire import ENTRIES_MAX

#: The ident of anonymous requests; these are recorded with the address as their ident.
ANONYMOUS: Final = "_"
#: Maximum number of attempts to claim an address from an unreachable owner. The attempts are
#: REQUEST_TIMEOUT_S apart.
_TRIES_MAX: Final = 5
#: Minimum time that an allocation waits for a donation before it takes a recently freed address
#: (see :mod:`.cooldown`).
_DONOR_WAIT_S: Final = 1.0
#: If the ring has this many entries, addresses with a Kubernetes Lease are only announced, and not
#: requested from their owners. Each request may add two entries, and entries are never removed.
_LEASED_ENTRIES_MAX: Final = ENTRIES_MAX // 2
#: Maximum number of idents whose previous addresses are remembered; the oldest is evicted first.
IDENTS_MAX: Final = 16_384
_ADDRS_MAX: Final = 8
#: Addresses freed within this time count as freed together.
_TOGETHER_S: Final = 5.0


class PreviousAddresses:
    """Each ident's previous addresses, so that it gets the same one again if that is free.

    Other hosts know a container by its address, and containers know the bridge's address as their
    gateway. This history is only a hint and is not persisted: the ring and the allocations decide.
    """

    def __init__(self) -> None:
        # Maps an ident to the time when it last freed an address, and its addresses by preference.
        self._known: OrderedDict[str, tuple[float, tuple[int, ...]]] = OrderedDict()

    def record(self, freed: Allocation, now: float) -> None:
        """Record a freed address.

        Of several addresses that are freed together, the first is preferred later. Otherwise the
        most recently freed address is preferred.
        """
        when, addrs = self._known.pop(freed.ident, (now, ()))
        others = tuple(addr for addr in addrs if addr != freed.addr)
        together = now - when < _TOGETHER_S
        addrs = (*others, freed.addr) if together else (freed.addr, *others)
        self._known[freed.ident] = (now, addrs[:_ADDRS_MAX])
        if len(self._known) > IDENTS_MAX:
            self._known.popitem(last=False)

    def inside(self, ident: str, where: Range) -> list[int]:
        """List the addresses that ``ident`` had inside ``where``, the preferred one first."""
        known = self._known.get(ident)
        return [addr for addr in known[1] if where.contains(addr)] if known else []


class AddressRequest(msgspec.Struct):
    """A waiting request. ``cidr`` is the subnet, the address claimed, or None for a prime."""

    request: int
    ident: str
    cidr: Cidr | None
    is_container: bool
    deadline: float | None
    waits_for: str
    #: The addresses that an allocation takes first if they are free, even if freed only recently.
    preferred: tuple[int, ...] = ()
    tries: int = 0
    #: The time from which the next attempt is counted in ``tries``. Every local event causes an
    #: attempt, but only attempts that are some time apart show that the owner stays unreachable.
    counts_from: float = -math.inf
    #: The time from which a claim succeeds without the owner's consent; None means never.
    record_at: float | None = None
    #: The time at which an allocation first found no address.
    waits_since: float = math.inf

    def __str__(self) -> str:
        if self.cidr is None:
            return "Prime request"
        return f"request for {self.ident} in {self.cidr}"


class Requests:
    """The queues of waiting requests. ``dead`` maps each dead container to its time of death."""

    def __init__(self, context: Context, donations: Donations, container_at: ContainerAt) -> None:
        self._context = context
        self._donations = donations
        options = context.options
        self.default_subnet = options.default_subnet or options.universe
        self.primes: dict[int, AddressRequest] = {}
        self.claims: dict[int, AddressRequest] = {}
        self.allocates: dict[int, AddressRequest] = {}
        self.dead: dict[str, float] = {}
        self._container_at = container_at
        self._deadlines: list[tuple[float, int]] = []
        self._previous = PreviousAddresses()
        self._universe = options.universe.range

    @property
    def waiting(self) -> bool:
        """True if any request waits."""
        return bool(self.primes or self.claims or self.allocates)

    # --- allocate --------------------------------------------------------------------------------

    def allocate(self, pending: AddressRequest, now: float) -> None:
        """Grant, refuse or queue a request to allocate an address."""
        if self._refused(pending):
            return
        assert pending.cidr is not None
        self.dead.pop(pending.ident, None)
        if pending.ident != ANONYMOUS and self._respond_if_held(pending, pending.cidr):
            return
        if not pending.cidr.range.overlaps(self._universe):
            self._fail(
                pending,
                OutOfBoundsError(
                    f"range {pending.cidr} out of bounds: {self._context.options.universe}"
                ),
            )
        elif not self._try_allocate(pending, now):
            self._queue(self.allocates, pending)
            if self._context.establish(now):
                self.retry_waiting(now)

    def _respond_if_held(self, pending: AddressRequest, subnet: Cidr) -> bool:
        """Respond with the address that the ident already has in the subnet; return False if none.

        Unlike in :meth:`lookup`, the subnet's first and last address count too.

        The bridge gets another address for each of two nested subnets, because a record has one
        prefix length. That length decides which subnet the address serves after a reboot, and
        whether the address belongs to an isolated network that is created later.
        """
        network_of = self._context.subnets.allocated_for
        for held in self._context.state.allocations.of(pending.ident):
            if held.ident == NETWORK_IDENT and held.addr in self._context.contested:
                continue
            if held.ident == EXPOSE_IDENT and held.prefix_len != subnet.prefix_len:
                continue
            if subnet.range.contains(held.addr) and network_of(cidr_of(held)) is network_of(subnet):
                result = Cidr(held.addr, subnet.prefix_len)
                redo = self._redo(
                    pending, self.allocates, RequestResult(pending.request, result), held
                )
                self._context.out.respond(pending.request, result, redo=redo)
                return True
        return False

    def _try_allocate(self, pending: AddressRequest, now: float) -> bool:
        subnet = pending.cidr
        assert subnet is not None
        state = self._context.state
        if not state.ring:
            pending.waits_for = "the ring to be initialised"
            return False
        reserved = self._context.reservations.skipped_in(subnet.range)
        if others := self._context.subnets.others_in(subnet.range):
            reserved = others.joined(reserved)
        skipped = reserved
        if gateways := self._context.subnets.gateways:
            skipped = reserved.joined(gateways.clipped(subnet.range))
        cooling = state.cooldown.at(now)
        addr = self._take_free(
            pending, subnet, skipped.joined(cooling) if cooling else skipped, now
        )
        if addr is None and cooling and now >= pending.waits_since + _DONOR_WAIT_S:
            addr = self._take_free(pending, subnet, skipped, now)
        if addr is None:
            pending.waits_since = min(pending.waits_since, now)
            pending.waits_for = f"a free address in {subnet}"
            if self._context.hold_down.covers(subnet.range):
                pending.waits_for += ": the free ones are in hold-down for a few seconds"
                return False
            parts = subtract([subnet.host_range], reserved) if reserved else [subnet.range]
            is_requested = self._donations.request_space(parts, now)
            is_expected = any(self._donations.expects(part, now) for part in parts)
            if not is_expected and self._borrow(pending, subnet, skipped):
                return True
            if is_requested:
                return False
            addr = self._take_free(pending, subnet, skipped, now) if cooling else None
            if addr is None and (addr := self._take_fixed(subnet, skipped, now)) is None:
                if pending.ident == NETWORK_IDENT or not self._contest_in(subnet):
                    self._donations.log_no_donor(subnet.range, now)
                return False
        ident = format_address(addr) if pending.ident == ANONYMOUS else pending.ident
        state.record_allocated(Allocation(addr, subnet.prefix_len, ident, pending.is_container))
        self._context.out.respond(pending.request, Cidr(addr, subnet.prefix_len), recorded=addr)
        return True

    def _contest_in(self, full: Cidr) -> bool:
        """Ask the host to give up its own address in a full subnet; return whether it was asked.

        The host is asked only if it can use the network's anycast gateway address instead.
        """
        network = self._context.subnets.around(full.range)
        if network is None or network.gateway is None or network.gateway_held:
            return False
        own = (each.addr for each in self._context.state.allocations.of(NETWORK_IDENT))
        return any(map(self._context.contest, filter(full.host_range.contains, own)))

    def _take_free(
        self, pending: AddressRequest, subnet: Cidr, skipped: RangeSet, now: float
    ) -> int | None:
        """Take the ident's previous address, else a preferred one, else any that is not fixed.

        A *fixed* address is one whose last use began with a claim; see ``state.FixedAddresses``.
        """
        state, where, ident = self._context.state, subnet.host_range, pending.ident
        fixed = state.fixed.ranges
        avoided = skipped.joined(fixed.clipped(where)) if fixed else skipped
        preferred: Iterable[int] = [
            addr
            for addr in self._previous.inside(ident, where)
            if addr not in skipped and (addr not in fixed or state.fixed.by_age[addr] == ident)
        ]
        given: Iterable[int] = sorted(
            addr for addr in pending.preferred if where.contains(addr) and addr not in avoided
        )
        if (network := self._context.subnets.around(where)) is not None:
            whole = subnet_of(network)
            # Avoid the addresses that users like to choose. That is unnecessary in an `ip_range`,
            # the part of a subnet that the user has set aside for automatic addresses.
            if subnet == whole or ident == NETWORK_IDENT:
                first = unlikely_fixed([Range(addr, addr + 1) for addr in given], whole.range)
                free = state.space.fresh_runs(where, now, avoided)
                given = chain(first, given, unlikely_fixed(free, whole.range))
        return state.allocate(where, now, chain(preferred, given), avoided)

    def _borrow(self, pending: AddressRequest, subnet: Cidr, skipped: RangeSet) -> bool:
        """Borrow an address from a peer that does not respond; return whether one was granted.

        Only isolated networks allow this; see :mod:`weftnet.ipam.allocator.borrowing`.
        """
        context, state = self._context, self._context.state
        if not (free := borrowable(context, subnet, skipped, self._donations.is_lost)):
            return False
        again = {*self._previous.inside(pending.ident, subnet.range)} or {*pending.preferred}
        addr = next(filter(again.__contains__, free), free[0])
        ident = format_address(addr) if pending.ident == ANONYMOUS else pending.ident
        state.record_borrowed(Allocation(addr, subnet.prefix_len, ident, pending.is_container))
        context.out.respond(pending.request, Cidr(addr, subnet.prefix_len), recorded=addr)
        return True

    def _take_fixed(self, subnet: Cidr, skipped: RangeSet, now: float) -> int | None:
        """Take the free fixed address that was claimed longest ago, as a last resort.

        Return None if an unreachable peer reports free addresses in the subnet.
        """
        context, where = self._context, subnet.host_range
        if not all(map(context.peers.reachable, context.free_of_peers(subnet.range))):
            return None
        fixed = (addr for addr in context.state.fixed.by_age if where.contains(addr))
        return context.state.allocate(
            where, now, (addr for addr in fixed if addr not in skipped), skipped
        )

    # --- claim -----------------------------------------------------------------------------------

    def claim(self, pending: AddressRequest, now: float, *, wait_for_owner: bool) -> None:
        """Grant, refuse or queue a claim.

        Without ``wait_for_owner``, if the owner is unreachable or does not respond in time, the
        address is recorded, and requested from the owner afterwards.
        """
        if self._refused(pending):
            return
        assert pending.cidr is not None
        if not wait_for_owner:
            pending.record_at = now + REQUEST_TIMEOUT_S
        if not self._try_claim(pending, now):
            self._queue(self.claims, pending)
        elif pending.cidr.addr not in self._context.state.unconfirmed:
            return
        if self._context.establish(now):
            self.retry_waiting(now)

    def _try_claim(self, pending: AddressRequest, now: float) -> bool:
        cidr = pending.cidr
        assert cidr is not None
        state = self._context.state
        held = state.allocations.at(cidr.addr)
        inside = self._universe.contains(cidr.addr)
        if held is not None:
            return self._claim_held(pending, cidr, held, inside)
        if (network := self._context.subnets.intruded_by(cidr)) is not None:
            text = (
                f'address {cidr} belongs to the network "{network.name}" ({network.subnet}), '
                "and is only for its containers"
            )
            self._fail(pending, ClaimConflictError(text))
            return True
        # A container that takes such an address is disconnected, but a bridge cannot be.
        for user in (
            self._context.outside.keepers(cidr.addr) if pending.ident == EXPOSE_IDENT else ()
        ):
            if name := self._container_at(PeerName.from_int(user), cidr.addr):
                host = self._context.peers.nick(user)
                text = f"address {cidr} is in use by container {name} on {host}"
                self._fail(pending, ClaimConflictError(text))
                return True
        single = Range(cidr.addr, cidr.addr + 1)
        # In an isolated network, a host may have borrowed the address while its owner was down.
        is_shared = pending.record_at is None and self._context.subnets.around(single) is not None
        for user in self._context.outside.users(cidr.addr) if pending.record_at is None else ():
            is_used = is_shared or self._container_at(PeerName.from_int(user), cidr.addr)
            if is_used and self._context.peers.reachable(user):
                return self._claim_borrowed(pending, cidr, user, now)
        if is_shared and self._context.hold_down.covers(single):
            pending.waits_for = f"the end of the hold-down of {cidr}"
            return False
        if not inside or state.is_mine(cidr.addr) or cidr.addr in state.leased:
            self._record(pending, cidr)
            return True
        if not state.ring:
            pending.waits_for = "the ring to be initialised"
            asked = False
        else:
            owner = state.ring.owner(cidr.addr)
            pending.waits_for = self._owned_by(cidr, owner)
            if now >= pending.counts_from:
                pending.tries += 1
                pending.counts_from = now + REQUEST_TIMEOUT_S
            asked = self._donations.request_address(cidr.addr, owner, now)
            if is_shared and self._donations.is_lost(owner):
                self._record(pending, cidr)
                return True
        if pending.record_at is not None and (not asked or now >= pending.record_at):
            self._record(pending, cidr)
            return True
        if not asked and pending.tries > _TRIES_MAX:
            self._fail(pending, ClaimConflictError(f"{pending.waits_for} - it cannot be reached"))
            return True
        return False

    def _owned_by(self, cidr: Cidr, owner: int) -> str:
        nick = self._context.peers.nick(owner)
        who = (
            f"{PeerName.from_int(owner)}{f' ({nick})' if nick else ''}"  # Clients expect this form.
        )
        return f"address {cidr} is owned by other peer {who}"

    def _claim_borrowed(self, pending: AddressRequest, cidr: Cidr, user: int, now: float) -> bool:
        """Handle a claim of an address that the peer ``user`` has borrowed.

        Return True if the claim is refused. Return False if the claim waits, because the address
        may be that host's own, which the host can give up.
        """
        is_container = self._container_at(PeerName.from_int(user), cidr.addr)
        if is_container or not self._context.state.ring or self._context.state.is_mine(cidr.addr):
            self._fail_as_used(pending, cidr, user)
            return True
        pending.waits_for = self._owned_by(cidr, user)
        self._donations.request_address(cidr.addr, user, now)
        return False

    def _claim_held(
        self, pending: AddressRequest, cidr: Cidr, held: Allocation, inside: bool
    ) -> bool:
        """Decide about an address that is in use here; return False if the claim has to wait."""
        out = self._context.out
        if pending.ident in (held.ident, ANONYMOUS):
            self.dead.pop(pending.ident, None)
            out.respond(
                pending.request,
                redo=self._redo(pending, self.claims, RequestResult(pending.request), held),
            )
        elif not self._context.subnets.intruded_by(cidr) and self._context.contest(cidr.addr):
            pending.waits_for = f"the host to move away from {cidr}"
            return False
        elif not inside and held.ident in self.dead:
            self._context.state.rename(
                Allocation(cidr.addr, cidr.prefix_len, pending.ident, pending.is_container)
            )
            out.respond(pending.request)
        elif not inside:
            text = f"address {cidr} already in use by {self._holder(held)}"
            self._fail(pending, ClaimConflictError(text))
        elif held.ident == format_address(cidr.addr):
            self._fail(pending, ClaimConflictError(f"address {cidr} already in use"))
        else:
            text = f"address {cidr} is already owned by {self._holder(held)}"
            self._fail(pending, ClaimConflictError(text))
        return True

    def keep(self, addr: int, reason: str, now: float) -> None:
        """Refuse all claims of one of the host's own addresses, which the host cannot give up."""
        self._donations.end_contest(addr, now)
        for pending in list(self.claims.values()):
            if pending.cidr is not None and pending.cidr.addr == addr:
                del self.claims[pending.request]
                text = (
                    f"address {pending.cidr} is the host's, which cannot move to another: {reason}"
                )
                self._fail(pending, ClaimConflictError(text))

    def _holder(self, held: Allocation) -> str:
        """Describe who uses an address, for an error message.

        An ident with a colon is internal to the node, so the container's name replaces it.
        """
        options = self._context.options
        if held.ident == NETWORK_IDENT:
            return f"the host {options.nick}, as the gateway of its containers on that network"
        name = self._container_at(options.name, held.addr)
        if not name or held.ident.startswith(name):
            return held.ident
        container = f"container {name} on {options.nick}"
        return container if ":" in held.ident else f"{held.ident} ({container})"

    def _record(self, pending: AddressRequest, cidr: Cidr) -> None:
        ident = format_address(cidr.addr) if pending.ident == ANONYMOUS else pending.ident
        self._context.state.record_claimed(Allocation(*cidr, ident, pending.is_container))
        self.dead.pop(pending.ident, None)
        self._context.out.respond(pending.request, recorded=cidr.addr)

    def denied(self, addr: int, source: int) -> None:
        """Fail the claims that wait for an address, because its owner has denied it."""
        for pending in list(self.claims.values()):
            if pending.cidr is not None and pending.cidr.addr == addr:
                del self.claims[pending.request]
                self._fail_as_used(pending, pending.cidr, source)

    def _fail_as_used(self, pending: AddressRequest, cidr: Cidr, peer: int) -> None:
        text = f"{self._owned_by(cidr, peer)} - it is in use there"
        if name := self._container_at(PeerName.from_int(peer), cidr.addr):
            text += f" by container {name}"
        self._fail(pending, ClaimConflictError(text))

    # --- other requests --------------------------------------------------------------------------

    def prime(self, pending: AddressRequest, now: float) -> None:
        """Respond when there is a ring, or at once if this node has left."""
        if self._context.stopped or self._try_prime(pending):
            if self._context.stopped:
                self._context.out.respond(pending.request)
            return
        self._queue(self.primes, pending)
        if self._context.establish(now):
            self.retry_waiting(now)

    def _try_prime(self, pending: AddressRequest) -> bool:
        pending.waits_for = "the ring to be initialised"
        if not self._context.state.ring:
            return False
        redo = self._redo(pending, self.primes, RequestResult(pending.request))
        self._context.out.respond(pending.request, redo=redo)
        return True

    def lookup(self, request: int, ident: str, subnet: Cidr | None) -> None:
        """Respond with an ident's addresses in a subnet.

        As in Weave Net, the subnet's first and last address are left out.
        """
        where = (subnet or self.default_subnet).host_range

        def found() -> RequestResult:
            held = self._context.state.allocations.of(ident)
            return RequestResult(
                request,
                tuple(
                    cidr_of(allocation) for allocation in held if where.contains(allocation.addr)
                ),
            )

        self._context.out.respond(request, found().value, redo=found)

    def free(self, request: int, ident: str, addr: int, now: float) -> None:
        """Free one address."""
        state = self._context.state
        held = state.allocations.at(addr)
        if held is None or held.ident != ident:
            text = f"Free: address {format_address(addr)} not found for {ident}"
            self._context.out.fail(request, NotHeldError(text))
            return
        state.free(addr, now)
        self._previous.record(held, now)
        self._donations.end_contest(addr, now)
        self._context.out.respond(request)
        self.retry_waiting(now)

    def reassign(self, request: int, ident: str, addr: int, to: str) -> None:
        """Reassign one address to another ident, atomically."""
        held = self._context.state.allocations.at(addr)
        if held is None or held.ident != ident:
            text = f"address {format_address(addr)} not found for {ident}"
            self._context.out.fail(request, NotHeldError(text))
            return
        self._context.state.rename(Allocation(addr, held.prefix_len, to, held.is_container))
        self.dead.pop(to, None)
        self._context.out.respond(request)

    def delete(self, request: int, ident: str, now: float) -> None:
        """Free all addresses of an ident."""
        if not self.free_all(ident, now):
            text = f"Delete: no addresses for {ident}"
            self._context.out.fail(request, NotHeldError(text))
            return
        self._context.out.respond(request)
        self.retry_waiting(now)

    def free_all(self, ident: str, now: float) -> int:
        """Free all addresses of an ident; return their number."""
        held = self._context.state.allocations.of(ident)
        for allocation in held:
            self._context.state.free(allocation.addr, now)
            self._previous.record(allocation, now)
        self.dead.pop(ident, None)
        return len(held)

    # --- the queues ------------------------------------------------------------------------------

    def _queue(self, queue: dict[int, AddressRequest], pending: AddressRequest) -> None:
        queue[pending.request] = pending
        if pending.deadline is not None:
            heapq.heappush(self._deadlines, (pending.deadline, pending.request))

    def _redo(
        self,
        pending: AddressRequest,
        queue: dict[int, AddressRequest],
        result: RequestResult,
        held: Allocation | None = None,
    ) -> Redo:
        """Return a function that recomputes a result after a rollback.

        The function returns ``result`` if that is still valid. Otherwise it queues the request
        again, and returns None.
        """

        def redo() -> RequestResult | None:
            state = self._context.state
            if state.ring if held is None else state.allocations.at(held.addr) == held:
                return result
            self._queue(queue, pending)
            return None

        return redo

    def retry_waiting(self, now: float) -> None:
        """Try every waiting request once; a subnet without free addresses is tried only once."""
        if not self._context.state.ring:
            return
        for pending in list(self.primes.values()):
            if self._try_prime(pending):
                self.primes.pop(pending.request, None)
        for pending in list(self.claims.values()):
            if self._try_claim(pending, now):
                self.claims.pop(pending.request, None)
        empty: set[Cidr | None] = set()
        for pending in list(self.allocates.values()):
            assert pending.cidr is not None
            if (pending.ident != ANONYMOUS and self._respond_if_held(pending, pending.cidr)) or (
                pending.cidr not in empty and self._try_allocate(pending, now)
            ):
                self.allocates.pop(pending.request, None)
            else:
                empty.add(pending.cidr)

    def claim_unconfirmed(self, now: float, limit: int = 64) -> None:
        """Request up to ``limit`` addresses that are in use here from the peers that own them."""
        state = self._context.state
        if not state.ring:
            if state.unconfirmed:
                self._context.establish(now)
            return
        for addr in state.to_claim()[:limit]:
            # Move the address to the end, so that the next call begins with other addresses.
            state.unconfirmed[addr] = state.unconfirmed.pop(addr)
            if addr not in state.leased or len(state.ring.entries) < _LEASED_ENTRIES_MAX:
                self._donations.request_address(addr, state.ring.owner(addr), now)

    def cancel(self, request: int, now: float) -> None:
        """Cancel a request whose caller has left."""
        for queue in (self.primes, self.claims, self.allocates):
            if (pending := queue.pop(request, None)) is not None:
                self._fail(pending, _cancelled(pending))
                return
        error = RequestCancelledError("request cancelled")
        addr = self._context.out.cancel(request, error)
        if addr is not None:
            self._context.state.free(addr, now)

    def cancel_where(
        self, matches: Callable[[AddressRequest], bool], *, primes: bool = False
    ) -> None:
        """Cancel the waiting requests that match; primes only if ``primes`` is set."""
        queues = [self.claims, self.allocates] + ([self.primes] if primes else [])
        for queue in queues:
            for pending in [pending for pending in queue.values() if matches(pending)]:
                del queue[pending.request]
                self._fail(pending, _cancelled(pending))

    def next_deadline(self) -> float | None:
        """Return the time at which the next waiting request times out."""
        while self._deadlines and not self._find(self._deadlines[0][1]):
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def expire(self, now: float, is_exhausted: Callable[[int], bool]) -> None:
        """Fail the requests whose deadline has passed.

        ``is_exhausted`` takes a request's number, and returns whether the request's subnet is full.
        """
        while self._deadlines and self._deadlines[0][0] <= now:
            _, request = heapq.heappop(self._deadlines)
            pending = self._find(request)
            if pending is not None and pending.deadline is not None and pending.deadline <= now:
                error = PoolExhaustedError if is_exhausted(request) else NoAddressError
                for queue in (self.primes, self.claims, self.allocates):
                    queue.pop(request, None)
                self._fail(pending, error(f"gave up waiting for {pending.waits_for}"))

    def _find(self, request: int) -> AddressRequest | None:
        return self.allocates.get(request) or self.claims.get(request) or self.primes.get(request)

    def _refused(self, pending: AddressRequest) -> bool:
        if self._context.stopped:
            reason = "this node was drained; 'weft drain --undo' ends that"
            self._fail(pending, RequestCancelledError(f"{pending} cancelled: {reason}"))
            return True
        if len(pending.ident) * 4 > IDENT_LEN_MAX:
            self._fail(pending, AllocationError("the container's name is too long"))
            return True
        return False

    def _fail(self, pending: AddressRequest, error: AllocationError) -> None:
        self._context.out.fail(pending.request, error)


def _cancelled(pending: AddressRequest) -> RequestCancelledError:
    return RequestCancelledError(f"{pending} cancelled")
