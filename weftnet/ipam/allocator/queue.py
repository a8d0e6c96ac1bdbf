"""This module queues the requests that must wait, and frees addresses for them.

There are three kinds of request that wait here. A *prime* waits until the ring is initialised, a
*claim* asks for one specific address, and an *allocation* asks for any address of a subnet. Each
address is recorded under an *ident*, such as a container's ID.

A request is tried when it arrives. If it can be neither granted nor refused, it is queued. It is
retried when the ring changes, when an address is freed, and periodically. Primes are retried first,
then claims, then allocations.

Ref: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Any, ClassVar, Final

from weftnet.base.errors import (
    AllocationError,
    NoAddressError,
    PoolExhaustedError,
    RequestCancelledError,
)
from weftnet.ipam.address import Cidr, Range, format_address
from weftnet.ipam.allocator.allocation_table import IDENT_LEN_MAX
from weftnet.ipam.allocator.context import Context
from weftnet.ipam.allocator.donations import Donations
from weftnet.ipam.allocator.lookups import ContainerAt
from weftnet.ipam.events import Request
from weftnet.ipam.idents import ANONYMOUS_IDENT
from weftnet.ipam.store import Allocation

if TYPE_CHECKING:
    from weftnet.ipam.allocator.allocator import Allocator

AWAITS_RING: Final = "the ring to be initialised"
#: If the ring has this many entries, addresses with a Kubernetes Lease are only announced, and not
#: requested from their owners. Each request may add two entries, and entries are never removed.
_LEASED_ENTRIES_MAX: Final = 32_768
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


class WaitingRequest[T](Request[T], kw_only=True):
    """A request that may have to wait in the queue.

    After ``timeout_s`` it fails with a NoAddressError that says what it was waiting for.
    """

    #: Requests of a lower rank are retried first.
    rank: ClassVar[int] = 0
    timeout_s: float | None = None
    deadline: float = math.inf
    waits_for: str = AWAITS_RING

    def start_timer(self, now: float) -> None:
        """Begin to count the timeout."""
        if self.timeout_s is not None:
            self.deadline = now + self.timeout_s

    def attempt(self, queue: RequestQueue, now: float, /) -> bool:
        """Grant or refuse the request; return False if it has to wait."""
        raise NotImplementedError

    def cancel(self, allocator: Allocator, _now: float) -> None:
        """Fail the request if it still waits."""
        allocator.queue.cancel(self)


class AddressRequest[T](WaitingRequest[T]):
    """A request for an address. ``cidr`` is the subnet, or the address that is claimed.

    With ``is_container`` the address is freed when the container is reported dead.
    """

    ident: str
    cidr: Cidr
    is_container: bool = False
    #: The address that was newly recorded for this request.
    recorded: int | None = None

    def __str__(self) -> str:
        return f"request for {self.ident} in {self.cidr}"

    def admit(self, context: Context, now: float) -> bool:
        """Start the timer; fail the request and return False if no attempt can grant it."""
        self.start_timer(now)
        if context.stopped:
            reason = "this node was drained; 'weft drain --undo' ends that"
            context.out.fail(self, RequestCancelledError(f"{self} cancelled: {reason}"))
        elif len(self.ident) * 4 > IDENT_LEN_MAX:
            context.out.fail(self, AllocationError("the container's name is too long"))
        return self.error is None

    def record(self, addr: int) -> Allocation:
        """Note the address that the request is granted, and return the record to store.

        An anonymous request is recorded with the address as its ident.
        """
        self.recorded = addr
        ident = format_address(addr) if self.ident == ANONYMOUS_IDENT else self.ident
        return Allocation(addr, self.cidr.prefix_len, ident, self.is_container)

    def cancel(self, allocator: Allocator, now: float) -> None:
        """Fail the request, and free the address that was recorded for it but not yet returned."""
        allocator.queue.cancel(self)
        if self.recorded is not None and self.error is None:
            self.error = RequestCancelledError("request cancelled")
            allocator.context.state.free(self.recorded, now)


class RequestQueue:
    """The waiting requests, and what their attempts need besides the context."""

    def __init__(self, context: Context, donations: Donations, container_at: ContainerAt) -> None:
        self.context = context
        self.donations = donations
        self.container_at = container_at
        self.previous = PreviousAddresses()
        #: Maps each dead container to its time of death.
        self.dead: dict[str, float] = {}
        #: The subnets in which the current :meth:`retry` has found no free address.
        self.exhausted: set[Cidr] = set()
        self._waiting: dict[WaitingRequest[Any], None] = {}

    def __bool__(self) -> bool:
        """Return whether any request waits."""
        return bool(self._waiting)

    def waiting(self) -> list[WaitingRequest[Any]]:
        """List the waiting requests in the order in which they are retried."""
        return sorted(self._waiting, key=attrgetter("rank"))

    def of[R](self, kind: type[R]) -> list[R]:
        """List the waiting requests of one kind, the oldest first."""
        return [request for request in self._waiting if isinstance(request, kind)]

    def add(self, request: WaitingRequest[Any], now: float) -> None:
        """Make a new request wait."""
        self._waiting[request] = None
        self.need_ring(now)

    def need_ring(self, now: float) -> None:
        """Start to initialise the ring if there is none, and retry if that succeeds at once."""
        if self.context.establish(now):
            self.retry(now)

    def retry(self, now: float) -> None:
        """Try every waiting request once; a subnet without free addresses is tried only once."""
        if self._waiting and self.context.state.ring:
            self.exhausted.clear()
            for request in self.waiting():
                if request.attempt(self, now):
                    del self._waiting[request]

    def recheck(self, request: WaitingRequest[Any], held: Allocation | None = None) -> bool:
        """Return whether a result is valid after a rollback; if not, queue the request again.

        The result rests on the record ``held``, or on the ring if that is None.
        """
        state = self.context.state
        if state.ring if held is None else state.allocations.at(held.addr) == held:
            return True
        self._waiting[request] = None
        return False

    def fail(self, request: WaitingRequest[Any], error: AllocationError) -> None:
        """End a waiting request with an error."""
        del self._waiting[request]
        self.context.out.fail(request, error)

    def cancel(self, request: WaitingRequest[Any]) -> None:
        """Cancel a request if it waits."""
        if request in self._waiting:
            self.fail(request, RequestCancelledError(f"{request} cancelled"))

    def next_deadline(self) -> float | None:
        """Return the time at which the next waiting request times out."""
        deadlines = (each.deadline for each in self._waiting if each.timeout_s is not None)
        return min(deadlines, default=None)

    def expire(self, now: float, is_exhausted: Callable[[WaitingRequest[Any]], bool]) -> None:
        """Fail the requests whose deadline has passed.

        ``is_exhausted`` returns whether a request's subnet is full.
        """
        for request in [each for each in self._waiting if each.deadline <= now]:
            error = PoolExhaustedError if is_exhausted(request) else NoAddressError
            self.fail(request, error(f"gave up waiting for {request.waits_for}"))

    def free(self, held: Allocation, now: float) -> None:
        """Free an address, and remember it for its ident's next allocation."""
        self.context.state.free(held.addr, now)
        self.previous.record(held, now)

    def free_all(self, ident: str, now: float) -> bool:
        """Free all addresses of an ident; return whether it had any."""
        held = self.context.state.allocations.of(ident)
        for allocation in held:
            self.free(allocation, now)
        self.dead.pop(ident, None)
        return bool(held)

    def claim_unconfirmed(self, now: float, limit: int = 64) -> None:
        """Request up to ``limit`` addresses that are in use here from the peers that own them."""
        state = self.context.state
        if not state.ring:
            if state.unconfirmed:
                self.context.establish(now)
            return
        for addr in state.to_claim()[:limit]:
            # Move the address to the end, so that the next call begins with other addresses.
            state.unconfirmed[addr] = state.unconfirmed.pop(addr)
            if addr not in state.leased or len(state.ring.entries) < _LEASED_ENTRIES_MAX:
                self.donations.request_address(addr, state.ring.owner(addr), now)
