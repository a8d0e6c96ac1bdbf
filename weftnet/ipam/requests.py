"""The requests that look up, free and reassign addresses, and the request for a ring.

The others are in :mod:`.allocate`, :mod:`.claim` and :mod:`.allocator.lifecycle`.

Ref: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from weftnet.base.errors import NotHeldError
from weftnet.ipam.address import Cidr, format_address
from weftnet.ipam.allocator.queue import RequestQueue, WaitingRequest
from weftnet.ipam.events import Request
from weftnet.ipam.store import Allocation

if TYPE_CHECKING:
    from weftnet.ipam.allocator.allocator import Allocator


class Prime(WaitingRequest[None]):
    """A request that succeeds once there is a ring, and starts the election if necessary."""

    def __str__(self) -> str:
        return "Prime request"

    def start(self, allocator: Allocator, now: float) -> None:
        """Respond when there is a ring, or at once if this node has left."""
        self.start_timer(now)
        if allocator.context.stopped:
            allocator.context.out.respond(self, None)
        elif not self.attempt(allocator.queue, now):
            allocator.queue.add(self, now)

    def attempt(self, queue: RequestQueue, _now: float) -> bool:
        """Respond if there is a ring."""
        if has_ring := bool(queue.context.state.ring):
            queue.context.out.respond(self, None, partial(queue.recheck, self))
        return has_ring


class Lookup(Request[tuple[Cidr, ...]]):
    """A request for the addresses of ``ident`` in a subnet, the oldest first.

    As in Weave Net, the subnet's first and last address are left out.
    """

    ident: str
    subnet: Cidr

    def start(self, allocator: Allocator, _now: float) -> None:
        """Respond with the addresses, and look them up again after a rollback."""

        def find() -> tuple[Cidr, ...]:
            held = allocator.context.state.allocations.cidrs_of(self.ident)
            return tuple(each for each in held if self.subnet.host_range.contains(each.addr))

        def redo() -> bool:
            self.value = find()
            return True

        allocator.context.out.respond(self, find(), redo)


class Free(Request[None]):
    """A request to free one address of ``ident``. It may fail with NotHeldError."""

    ident: str
    addr: int

    def start(self, allocator: Allocator, now: float) -> None:
        """Free the address, and offer it to the peers and requests that wait."""
        context, queue = allocator.context, allocator.queue
        held = context.state.allocations.at(self.addr)
        if held is None or held.ident != self.ident:
            text = f"Free: address {format_address(self.addr)} not found for {self.ident}"
            context.out.fail(self, NotHeldError(text))
        else:
            queue.free(held, now)
            queue.donations.end_contest(self.addr, now)
            context.out.respond(self, None)
            queue.retry(now)
        allocator.shares.return_unused()


class Delete(Request[None]):
    """A request to free all addresses of ``ident``. It fails with NotHeldError if it has none."""

    ident: str

    def start(self, allocator: Allocator, now: float) -> None:
        """Free the addresses, and offer them to the requests that wait."""
        if allocator.queue.free_all(self.ident, now):
            allocator.context.out.respond(self, None)
            allocator.queue.retry(now)
        else:
            allocator.context.out.fail(self, NotHeldError(f"Delete: no addresses for {self.ident}"))
        allocator.shares.return_unused()


class GiveBack(Request[None]):
    """A request to give all free addresses to ``heirs``. It does nothing if none is reachable."""

    heirs: frozenset[int]

    def start(self, allocator: Allocator, _now: float) -> None:
        """Grant each run of free addresses to an heir, if possible to a host of its network."""
        context, state = allocator.context, allocator.context.state
        heirs = sorted(filter(context.peers.stays, self.heirs))
        if heirs and (runs := list(state.space.spare_runs(state.universe, None))):
            for run in runs:
                network = context.subnets.around(run)
                hosts = set() if network is None else set(map(int, network.hosts))
                state.grant(run, next(filter(hosts.__contains__, heirs), heirs[0]))
            context.out.broadcast(runs)
        context.out.respond(self, None)


class Reassign(Request[None]):
    """A request to move an address from ``ident`` to ``to``. It may fail with NotHeldError."""

    ident: str
    addr: int
    to: str

    def start(self, allocator: Allocator, _now: float) -> None:
        """Reassign the address, atomically."""
        context = allocator.context
        held = context.state.allocations.at(self.addr)
        if held is None or held.ident != self.ident:
            text = f"address {format_address(self.addr)} not found for {self.ident}"
            context.out.fail(self, NotHeldError(text))
            return
        context.state.rename(Allocation(self.addr, held.prefix_len, self.to, held.is_container))
        allocator.queue.dead.pop(self.to, None)
        context.out.respond(self, None)
