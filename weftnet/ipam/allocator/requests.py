"""Local requests for addresses, and the queues of those that wait.

A request is tried when it arrives. If it can be neither granted nor refused, it waits, and is
retried when the ring changes, an address is freed, or time passes. The order is: primes, claims,
allocations.

Source of truth: docs/protocol/addresses.md#requests.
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
from weftnet.ipam.idents import NETWORK_IDENT
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.store import Allocation
from weftnet.ipam.wire import ENTRIES_MAX

#: The ident of anonymous requests; these are recorded with the address as their ident.
ANONYMOUS: Final = "_"
#: After this many attempts, REQUEST_TIMEOUT_S apart, a claim on an address of an unreachable owner
#: fails.
_TRIES_MAX: Final = 5
#: A request that could have a resting address waits for donors until its first retry after this.
_DONOR_WAIT_S: Final = 1.0
#: In a larger ring, leased addresses are only announced: each claim may add two entries for ever.
_LEASED_ENTRIES_MAX: Final = ENTRIES_MAX // 2
#: The number of idents tracked; the one that freed an address longest ago is evicted first.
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
        # with the time at which the last one was freed; the preferred address comes first
        self._known: OrderedDict[str, tuple[float, tuple[int, ...]]] = OrderedDict()

    def record(self, freed: Allocation, now: float) -> None:
        """Record a freed address.

        If several addresses are freed together, the first one is preferred later, else the last
        one.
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
    #: The addresses that an allocation takes first if they are free, even in their quarantine.
    preferred: tuple[int, ...] = ()
    tries: int = 0
    #: The time from which the next try counts. Any local event causes a try; only tries some time
    #: apart show that the owner stays unreachable.
    counts_from: float = -math.inf
    #: The time from which a claim is recorded, whoever owns its address; None: never.
    record_at: float | None = None
    #: The time at which an allocation first found no address.
    waits_since: float = math.inf

    def __str__(self) -> str:
        if self.cidr is None:
            return "Prime request"
        return f"request for {self.ident} in {self.cidr}"


class Requests:
    """The requests for addresses. ``dead`` are containers reported dead, with the time."""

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

    def allocate(self, one: AddressRequest, now: float) -> None:
        """Grant, refuse or queue a request to allocate an address."""
        if self._refused(one):
            return
        assert one.cidr is not None
        self.dead.pop(one.ident, None)
        if one.ident != ANONYMOUS and self._already(one, one.cidr):
            return
        if not one.cidr.range.overlaps(self._universe):
            self._fail(
                one,
                OutOfBoundsError(
                    f"range {one.cidr} out of bounds: {self._context.options.universe}"
                ),
            )
        elif not self._try_allocate(one, now):
            self._queue(self.allocates, one)
            if self._context.establish(now):
                self.retry_waiting(now)

    def _already(self, one: AddressRequest, subnet: Cidr) -> bool:
        """Respond with the ident's address in the subnet, edges included, if it has one."""
        network_of = self._context.subnets.allocated_for
        for held in self._context.state.allocations.of(one.ident):
            if held.ident == NETWORK_IDENT and held.addr in self._context.contested:
                continue
            if subnet.range.contains(held.addr) and network_of(cidr_of(held)) is network_of(subnet):
                result = Cidr(held.addr, subnet.prefix_len)
                redo = self._redo(one, self.allocates, RequestResult(one.request, result), held)
                self._context.out.respond(one.request, result, redo=redo)
                return True
        return False

    def _try_allocate(self, one: AddressRequest, now: float) -> bool:
        subnet = one.cidr
        assert subnet is not None
        state = self._context.state
        if not state.ring:
            one.waits_for = "the ring to be initialised"
            return False
        reserved = self._context.reservations.skipped_in(subnet.range)
        if others := self._context.subnets.others_in(subnet.range):
            reserved = others.joined(reserved)
        skipped = reserved
        if gateways := self._context.subnets.gateways:
            skipped = reserved.joined(gateways.clipped(subnet.range))
        resting = state.resting.at(now)
        addr = self._take_free(one, subnet, skipped.joined(resting) if resting else skipped, now)
        if addr is None and resting and now >= one.waits_since + _DONOR_WAIT_S:
            addr = self._take_free(one, subnet, skipped, now)
        if addr is None:
            one.waits_since = min(one.waits_since, now)
            one.waits_for = f"a free address in {subnet}"
            if self._context.hold_down.covers(subnet.range):
                one.waits_for += ": the free ones are in hold-down for a few seconds"
                return False
            parts = subtract([subnet.host_range], reserved) if reserved else [subnet.range]
            is_requested = self._donations.request_space(parts, now)
            is_expected = any(self._donations.expects(part, now) for part in parts)
            if not is_expected and self._borrow(one, subnet, skipped):
                return True
            if is_requested:
                return False
            addr = self._take_free(one, subnet, skipped, now) if resting else None
            if addr is None and (addr := self._take_fixed(subnet, skipped, now)) is None:
                if one.ident == NETWORK_IDENT or not self._contest_in(subnet):
                    self._donations.log_no_donor(subnet.range, now)
                return False
        ident = format_address(addr) if one.ident == ANONYMOUS else one.ident
        state.record_allocated(Allocation(addr, subnet.prefix_len, ident, one.is_container))
        self._context.out.respond(one.request, Cidr(addr, subnet.prefix_len), recorded=addr)
        return True

    def _contest_in(self, full: Cidr) -> bool:
        """Ask for the host's address in a full subnet, if the anycast gateway can replace it."""
        network = self._context.subnets.around(full.range)
        if network is None or network.gateway is None or network.gateway_held:
            return False
        own = (each.addr for each in self._context.state.allocations.of(NETWORK_IDENT))
        return any(map(self._context.contest, filter(full.host_range.contains, own)))

    def _take_free(
        self, one: AddressRequest, subnet: Cidr, skipped: RangeSet, now: float
    ) -> int | None:
        """Take the ident's previous address, or a preferred one, or else one that is not fixed."""
        state, where, ident = self._context.state, subnet.host_range, one.ident
        fixed = state.fixed.ranges
        avoided = skipped.joined(fixed.clipped(where)) if fixed else skipped
        preferred: Iterable[int] = [
            addr
            for addr in self._previous.inside(ident, where)
            if addr not in skipped and (addr not in fixed or state.fixed.by_age[addr] == ident)
        ]
        given: Iterable[int] = sorted(
            addr for addr in one.preferred if where.contains(addr) and addr not in avoided
        )
        if (network := self._context.subnets.around(where)) is not None:
            whole = subnet_of(network)
            if subnet == whole or ident == NETWORK_IDENT:  # an ip_range is for automatic addresses
                first = unlikely_fixed([Range(addr, addr + 1) for addr in given], whole.range)
                free = state.space.fresh_runs(where, now, avoided)
                given = chain(first, given, unlikely_fixed(free, whole.range))
        return state.allocate(where, now, chain(preferred, given), avoided)

    def _borrow(self, one: AddressRequest, subnet: Cidr, skipped: RangeSet) -> bool:
        """Grant an address of a lost peer, if the subnet is that of an isolated network."""
        context, state = self._context, self._context.state
        if not (free := borrowable(context, subnet, skipped, self._donations.is_lost)):
            return False
        again = {*self._previous.inside(one.ident, subnet.range)} or {*one.preferred}
        addr = next(filter(again.__contains__, free), free[0])
        ident = format_address(addr) if one.ident == ANONYMOUS else one.ident
        state.record_borrowed(Allocation(addr, subnet.prefix_len, ident, one.is_container))
        context.out.respond(one.request, Cidr(addr, subnet.prefix_len), recorded=addr)
        return True

    def _take_fixed(self, subnet: Cidr, skipped: RangeSet, now: float) -> int | None:
        """Take the fixed address that was claimed longest ago, unless a lost peer has space."""
        context, where = self._context, subnet.host_range
        if not all(map(context.peers.reachable, context.free_of_peers(subnet.range))):
            return None
        fixed = (one for one in context.state.fixed.by_age if where.contains(one))
        return context.state.allocate(where, now, (a for a in fixed if a not in skipped), skipped)

    # --- claim -----------------------------------------------------------------------------------

    def claim(self, one: AddressRequest, now: float, *, wait_for_owner: bool) -> None:
        """Grant, refuse or queue a claim.

        Without ``wait_for_owner``, if the owner is unreachable or does not respond in time, the
        address is recorded, and requested from the owner afterwards.
        """
        if self._refused(one):
            return
        assert one.cidr is not None
        if not wait_for_owner:
            one.record_at = now + REQUEST_TIMEOUT_S
        if not self._try_claim(one, now):
            self._queue(self.claims, one)
        elif one.cidr.addr not in self._context.state.unconfirmed:
            return
        if self._context.establish(now):
            self.retry_waiting(now)

    def _try_claim(self, one: AddressRequest, now: float) -> bool:
        cidr = one.cidr
        assert cidr is not None
        state = self._context.state
        held = state.allocations.at(cidr.addr)
        inside = self._universe.contains(cidr.addr)
        if held is not None:
            return self._claim_held(one, cidr, held, inside)
        if (network := self._context.subnets.intruded_by(cidr)) is not None:
            text = (
                f'address {cidr} belongs to the network "{network.name}" ({network.subnet}), '
                "and is only for its containers"
            )
            self._fail(one, ClaimConflictError(text))
            return True
        single = Range(cidr.addr, cidr.addr + 1)
        # in an isolated network, other hosts borrow addresses while the owner is down
        is_shared = one.record_at is None and self._context.subnets.around(single) is not None
        for user in self._context.outside.users(cidr.addr) if is_shared else ():
            if self._context.peers.reachable(user):
                return self._claim_borrowed(one, cidr, user, now)
        if is_shared and self._context.hold_down.covers(single):
            one.waits_for = f"the end of the hold-down of {cidr}"
            return False
        if not inside or state.is_mine(cidr.addr) or cidr.addr in state.leased:
            self._record(one, cidr)
            return True
        if not state.ring:
            one.waits_for = "the ring to be initialised"
            asked = False
        else:
            owner = state.ring.owner(cidr.addr)
            one.waits_for = self._owned_by(cidr, owner)
            if now >= one.counts_from:
                one.tries += 1
                one.counts_from = now + REQUEST_TIMEOUT_S
            asked = self._donations.request_address(cidr.addr, owner, now)
            if is_shared and self._donations.is_lost(owner):
                self._record(one, cidr)
                return True
        if one.record_at is not None and (not asked or now >= one.record_at):
            self._record(one, cidr)
            return True
        if not asked and one.tries > _TRIES_MAX:
            self._fail(one, ClaimConflictError(f"{one.waits_for} - it cannot be reached"))
            return True
        return False

    def _owned_by(self, cidr: Cidr, owner: int) -> str:
        nick = self._context.peers.nick(owner)
        who = f"{PeerName.from_int(owner)}{f' ({nick})' if nick else ''}"  # as clients know it
        return f"address {cidr} is owned by other peer {who}"

    def _claim_borrowed(self, one: AddressRequest, cidr: Cidr, user: int, now: float) -> bool:
        """Refuse an address that a peer has borrowed; return False if its host may give it up."""
        is_container = self._container_at(PeerName.from_int(user), cidr.addr)
        if is_container or not self._context.state.ring or self._context.state.is_mine(cidr.addr):
            self._fail_as_used(one, cidr, user)
            return True
        one.waits_for = self._owned_by(cidr, user)
        self._donations.request_address(cidr.addr, user, now)
        return False

    def _claim_held(self, one: AddressRequest, cidr: Cidr, held: Allocation, inside: bool) -> bool:
        """Decide about an address that is in use here; return False if the claim has to wait."""
        out = self._context.out
        if one.ident in (held.ident, ANONYMOUS):
            self.dead.pop(one.ident, None)
            out.respond(
                one.request, redo=self._redo(one, self.claims, RequestResult(one.request), held)
            )
        elif not self._context.subnets.intruded_by(cidr) and self._context.contest(cidr.addr):
            one.waits_for = f"the host to move away from {cidr}"
            return False
        elif not inside and held.ident in self.dead:
            self._context.state.rename(
                Allocation(cidr.addr, cidr.prefix_len, one.ident, one.is_container)
            )
            out.respond(one.request)
        elif not inside:
            text = f"address {cidr} already in use by {self._holder(held)}"
            self._fail(one, ClaimConflictError(text))
        elif held.ident == format_address(cidr.addr):
            self._fail(one, ClaimConflictError(f"address {cidr} already in use"))
        else:
            text = f"address {cidr} is already owned by {self._holder(held)}"
            self._fail(one, ClaimConflictError(text))
        return True

    def keep(self, addr: int, reason: str, now: float) -> None:
        """Refuse all claims of a contested address, because the host cannot give it up."""
        self._donations.end_contest(addr, now)
        for one in list(self.claims.values()):
            if one.cidr is not None and one.cidr.addr == addr:
                del self.claims[one.request]
                text = f"address {one.cidr} is the host's, which cannot move to another: {reason}"
                self._fail(one, ClaimConflictError(text))

    def _holder(self, held: Allocation) -> str:
        """Describe the holder of an address. Idents with a colon are the node's own invention."""
        options = self._context.options
        if held.ident == NETWORK_IDENT:
            return f"the host {options.nick}, as the gateway of its containers on that network"
        name = self._container_at(options.name, held.addr)
        if not name or held.ident.startswith(name):
            return held.ident
        container = f"container {name} on {options.nick}"
        return container if ":" in held.ident else f"{held.ident} ({container})"

    def _record(self, one: AddressRequest, cidr: Cidr) -> None:
        ident = format_address(cidr.addr) if one.ident == ANONYMOUS else one.ident
        self._context.state.record_claimed(Allocation(*cidr, ident, one.is_container))
        self.dead.pop(one.ident, None)
        self._context.out.respond(one.request, recorded=cidr.addr)

    def denied(self, addr: int, source: int) -> None:
        """Fail the claims that wait for an address, because its owner has denied it."""
        for one in list(self.claims.values()):
            if one.cidr is not None and one.cidr.addr == addr:
                del self.claims[one.request]
                self._fail_as_used(one, one.cidr, source)

    def _fail_as_used(self, one: AddressRequest, cidr: Cidr, peer: int) -> None:
        text = f"{self._owned_by(cidr, peer)} - it is in use there"
        if name := self._container_at(PeerName.from_int(peer), cidr.addr):
            text += f" by container {name}"
        self._fail(one, ClaimConflictError(text))

    # --- other requests --------------------------------------------------------------------------

    def prime(self, one: AddressRequest, now: float) -> None:
        """Respond when there is a ring, or at once if this node has left."""
        if self._context.stopped or self._try_prime(one):
            if self._context.stopped:
                self._context.out.respond(one.request)
            return
        self._queue(self.primes, one)
        if self._context.establish(now):
            self.retry_waiting(now)

    def _try_prime(self, one: AddressRequest) -> bool:
        one.waits_for = "the ring to be initialised"
        if not self._context.state.ring:
            return False
        redo = self._redo(one, self.primes, RequestResult(one.request))
        self._context.out.respond(one.request, redo=redo)
        return True

    def lookup(self, request: int, ident: str, subnet: Cidr | None) -> None:
        """Respond with an ident's addresses, without the subnet's edges, as Weave Net does."""
        where = (subnet or self.default_subnet).host_range

        def found() -> RequestResult:
            held = self._context.state.allocations.of(ident)
            return RequestResult(
                request, tuple(cidr_of(one) for one in held if where.contains(one.addr))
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
        for one in held:
            self._context.state.free(one.addr, now)
            self._previous.record(one, now)
        self.dead.pop(ident, None)
        return len(held)

    # --- the queues ------------------------------------------------------------------------------

    def _queue(self, queue: dict[int, AddressRequest], one: AddressRequest) -> None:
        queue[one.request] = one
        if one.deadline is not None:
            heapq.heappush(self._deadlines, (one.deadline, one.request))

    def _redo(
        self,
        one: AddressRequest,
        queue: dict[int, AddressRequest],
        result: RequestResult,
        held: Allocation | None = None,
    ) -> Redo:
        """Return a function that recomputes a result after a rollback.

        It returns the same result if that is still valid; otherwise the request waits again.
        """

        def redo() -> RequestResult | None:
            state = self._context.state
            if state.ring if held is None else state.allocations.at(held.addr) == held:
                return result
            self._queue(queue, one)
            return None

        return redo

    def retry_waiting(self, now: float) -> None:
        """Try every waiting request once; a subnet without free addresses is tried only once."""
        if not self._context.state.ring:
            return
        for one in list(self.primes.values()):
            if self._try_prime(one):
                self.primes.pop(one.request, None)
        for one in list(self.claims.values()):
            if self._try_claim(one, now):
                self.claims.pop(one.request, None)
        empty: set[Cidr | None] = set()
        for one in list(self.allocates.values()):
            assert one.cidr is not None
            if (one.ident != ANONYMOUS and self._already(one, one.cidr)) or (
                one.cidr not in empty and self._try_allocate(one, now)
            ):
                self.allocates.pop(one.request, None)
            else:
                empty.add(one.cidr)

    def claim_unconfirmed(self, now: float, limit: int = 64) -> None:
        """Request up to ``limit`` unconfirmed addresses from their owners."""
        state = self._context.state
        if not state.ring:
            if state.unconfirmed:
                self._context.establish(now)
            return
        for addr in state.to_claim()[:limit]:
            # moved to the end, so that each address has its turn
            state.unconfirmed[addr] = state.unconfirmed.pop(addr)
            if addr not in state.leased or len(state.ring.entries) < _LEASED_ENTRIES_MAX:
                self._donations.request_address(addr, state.ring.owner(addr), now)

    def cancel(self, request: int, now: float) -> None:
        """Cancel a request whose caller has left."""
        for queue in (self.primes, self.claims, self.allocates):
            if (one := queue.pop(request, None)) is not None:
                self._fail(one, _cancelled(one))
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
            for one in [one for one in queue.values() if matches(one)]:
                del queue[one.request]
                self._fail(one, _cancelled(one))

    def next_deadline(self) -> float | None:
        """Return the time at which the next waiting request times out."""
        while self._deadlines and not self._find(self._deadlines[0][1]):
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def expire(self, now: float, is_exhausted: Callable[[int], bool]) -> None:
        """Fail the requests whose deadline has passed.

        ``is_exhausted`` returns whether the request with a number waits for a full subnet.
        """
        while self._deadlines and self._deadlines[0][0] <= now:
            _, request = heapq.heappop(self._deadlines)
            one = self._find(request)
            if one is not None and one.deadline is not None and one.deadline <= now:
                error = PoolExhaustedError if is_exhausted(request) else NoAddressError
                for queue in (self.primes, self.claims, self.allocates):
                    queue.pop(request, None)
                self._fail(one, error(f"gave up waiting for {one.waits_for}"))

    def _find(self, request: int) -> AddressRequest | None:
        return self.allocates.get(request) or self.claims.get(request) or self.primes.get(request)

    def _refused(self, one: AddressRequest) -> bool:
        if self._context.stopped:
            reason = "this node was drained; 'weft drain --undo' ends that"
            self._fail(one, RequestCancelledError(f"{one} cancelled: {reason}"))
            return True
        if len(one.ident) * 4 > IDENT_LEN_MAX:
            self._fail(one, AllocationError("the container's name is too long"))
            return True
        return False

    def _fail(self, one: AddressRequest, error: AllocationError) -> None:
        self._context.out.fail(one.request, error)


def _cancelled(one: AddressRequest) -> RequestCancelledError:
    return RequestCancelledError(f"{one} cancelled")
