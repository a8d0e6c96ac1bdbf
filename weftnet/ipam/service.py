"""Address allocation as a service: one task runs the allocator, its store and its timer.

Callers hand their inputs to the allocator at once, without a queue. Then one task makes the changes
durable and releases the answers and messages that they caused:

    inputs ──▶ Allocator ──▶ change ──▶ commit (worker thread) ──▶ answers, messages
      ▲ more come in while a commit is under way, and share the next one ◀┘

So a burst of requests costs two syncs of the disk, and each caller waits for two at most. A commit
that fails (disk full, read-only) is undone: its callers get the reason, and the service goes on.
Snapshots for status are taken from memory and never wait.

Addresses are :class:`ipam.address.Cidr` here; the rest of control uses
:class:`ipam.addresses.Addresses`, see :class:`ipam.node_addresses.IpamAddresses`.

Source of truth: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from typing import Final

import anyio
import anyio.to_thread
import msgspec
from anyio.abc import TaskStatus

from weftnet.base.clock import Clock, MonotonicClock
from weftnet.base.errors import (
    AllocationError,
    ConfigError,
    NoAddressError,
    NotStoredError,
    WeftError,
)
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.trigger import Trigger
from weftnet.ipam import events
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.addresses import EXPOSE_IDENT, GATEWAY_IDENT
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.channel import MeshChannel
from weftnet.ipam.gateways import EVERYWHERE, KeptGateways
from weftnet.ipam.options import AllocatorOptions
from weftnet.ipam.owned_ranges import OwnedTokens
from weftnet.ipam.ring.ring import RingError
from weftnet.ipam.status import IpamView, Waiting
from weftnet.ipam.store import Holding, Store
from weftnet.mesh.interface import Mesh

log = logging.getLogger(__name__)

IDENT_LEN_MAX: Final = 1024
#: The time after which the log says what a request waits for.
EXPLAIN_AFTER_S: Final = 1.0


class _Ticket(msgspec.Struct):
    """A request under way.

    ``cause`` names what the request waits for, if that takes long. ``trouble`` is the reason why
    the disk does not answer, if the request has ended because of that.
    """

    done: anyio.Event = msgspec.field(default_factory=anyio.Event)
    answer: events.Answered | None = None
    cause: str = ""
    trouble: str = ""


class IpamService:
    """The address allocation of one node.

    All methods are for the event loop's thread.
    """

    def __init__(
        self,
        options: AllocatorOptions,
        store: Store,
        in_use: Iterable[Holding] = (),
        on_bridge: Iterable[Holding] = (),
        *,
        mesh: Mesh | None = None,
        disk_trouble: Callable[[], str | None] = lambda: None,
        on_ranges: Callable[[list[Range]], None] = lambda _: None,
        is_gateway: Callable[[int], Awaitable[bool]] | None = None,
        clock: Clock | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Load the state from the store.

        ``in_use`` are addresses found on this host, ``on_bridge`` those found on the bridge. An
        address on the bridge may have another holder in the store; then the store is right.

        Without a ``mesh`` no other peer is reachable.
        ``disk_trouble`` returns the reason why nothing can be recorded now, or None. ``on_ranges``
        receives the ranges that this peer owns, at the start and after every change of them.
        ``is_gateway`` returns whether any container has an address as its gateway.

        Raises:
            ConfigError: the store cannot be read, or contradicts itself.
        """
        self._clock = clock or MonotonicClock()
        self._store = store
        self.allocator = Allocator(options, self._clock.now(), rng or random.SystemRandom())
        stored = store.load()
        try:
            self.allocator.restore(stored, in_use, self._clock.now(), on_bridge)
        except RingError as err:
            raise ConfigError(
                f"--db-prefix: the state file is damaged: {err}; move it away to start afresh"
            ) from err
        self._owned = OwnedTokens(options.name, options.universe.range, stored.entries)
        self.universe = options.universe
        self.default_subnet = options.default_subnet or options.universe
        #: The number of changes made durable, and of changes that failed.
        self.commits = self.failures = 0
        self._trouble: str | None = None
        self._disk_trouble = disk_trouble
        self._on_ranges = on_ranges
        #: Former addresses of the bridge that containers need; see :mod:`ipam.gateways`.
        self.gateways = KeptGateways(self, is_gateway)
        self._tickets: dict[int, _Ticket] = {}
        #: Set when there are requests for :meth:`_watch_waits`.
        self._requested = Trigger()
        self._ending = False
        self._number = 0
        self._work = Trigger()
        self._channel = None if mesh is None else MeshChannel(mesh, self.allocator, self._work.set)
        #: A thread of our own: name lookups share the default threads and may be slow.
        self._threads = anyio.CapacityLimiter(1)

    def topology_changed(self, gone: tuple[PeerName, ...]) -> None:
        """Handle a change of peers, routes or targets; ``gone`` are the removed peers."""
        if self._channel is not None:
            self._channel.topology_changed(gone)

    def set_duplicate_name(self, exists: bool) -> None:
        """Set whether peers refuse this node for its name; while they do, nothing is allocated."""
        self.allocator.set_duplicate_name(self._clock.now(), exists=exists)
        self._work.set()

    # --- requests --------------------------------------------------------------------------------

    async def allocate(
        self,
        ident: str,
        subnet: Cidr | None = None,
        *,
        is_container: bool = False,
        timeout_s: float | None = None,
    ) -> Cidr:
        """Allocate an address; see :meth:`ipam.addresses.Addresses.allocate`."""
        if ident == EXPOSE_IDENT:
            await self.gateways.restore((subnet or self.default_subnet).range)
        value = await self._ask(
            partial(
                self.allocator.allocate,
                is_container=is_container,
                deadline=self._deadline(timeout_s),
            ),
            check_ident(ident),
            subnet,
        )
        if not isinstance(value, Cidr):
            raise AssertionError("allocate answers a Cidr")
        return value

    async def claim(
        self,
        ident: str,
        cidr: Cidr,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Claim a certain address; see :meth:`ipam.addresses.Addresses.claim`."""
        if ident == EXPOSE_IDENT:
            await self.gateways.restore(Range(cidr.addr, cidr.addr + 1))
        await self._ask(
            partial(
                self.allocator.claim,
                is_container=is_container,
                no_error_on_unknown=no_error_on_unknown,
                deadline=self._deadline(timeout_s),
            ),
            check_ident(ident),
            cidr,
        )

    async def lookup(self, ident: str, subnet: Cidr | None = None) -> tuple[Cidr, ...]:
        """List the addresses that ``ident`` holds in ``subnet``; None means the default subnet."""
        value = await self._ask(self.allocator.lookup, ident, subnet)
        if not isinstance(value, tuple) or isinstance(value, Cidr):
            raise AssertionError("lookup answers Cidrs")
        return value

    async def free(self, ident: str, addr: int) -> None:
        """Give one address back. Raises NotHeldError."""
        if not await self.gateways.keep(ident, addr):
            await self._ask(self.allocator.free, ident, addr)

    async def change_holder(self, ident: str, addr: int, to: str) -> None:
        """Make ``to`` the holder of an address that ``ident`` holds. Raises NotHeldError."""
        await self._ask(self.allocator.change_holder, ident, addr, to)

    def owns(self, addr: int) -> bool:
        """Return whether this peer owns an address, held or free."""
        return self.allocator.owns(addr)

    async def delete(self, ident: str) -> None:
        """Give back all addresses that ``ident`` holds. Raises NotHeldError."""
        if ident == EXPOSE_IDENT and (held := await self.lookup(ident, EVERYWHERE)):
            for one in held:
                await self.free(ident, one.addr)
            return
        await self._ask(self.allocator.delete, ident)

    async def prime(self, timeout_s: float | None = None) -> None:
        """Wait until there is a ring; start the first division if necessary."""
        await self._ask(partial(self.allocator.prime, deadline=self._deadline(timeout_s)))

    def divide(self) -> None:
        """Make the first division of the range, which gives all of it to this peer."""
        self.allocator.divide(self._clock.now())
        self._work.set()

    async def take_over(self, peer: str, *, force: bool = False) -> int:
        """Take a dead peer's ranges; return how many addresses. Raises TakeOverRefusedError."""
        value = await self._ask(partial(self.allocator.take_over, force=force), peer)
        if not isinstance(value, int):
            raise AssertionError("take_over answers a number")
        return value

    async def shutdown(self, *, lasting: bool = False) -> None:
        """Give this node's ranges to another peer, and cancel all other requests from now on.

        ``lasting``: also after a restart, until :meth:`resume`.
        """
        await self._ask(partial(self.allocator.shutdown, lasting=lasting))

    async def resume(self) -> None:
        """Give out addresses again after :meth:`shutdown`."""
        await self._ask(self.allocator.resume)

    def container_died(self, ident: str) -> None:
        """Release the addresses of a container, unless it starts again soon."""
        self.allocator.container_died(ident, self._clock.now())
        self._work.set()

    def container_started(self, ident: str) -> None:
        """Keep the addresses of a container that runs, or runs again."""
        self.allocator.container_started(ident, self._clock.now())
        self._work.set()

    async def end(self) -> None:
        """Answer all waiting and future requests with an error, because the node stops."""
        self._ending = True
        for ticket in self._tickets.values():
            ticket.done.set()

    def _deadline(self, timeout_s: float | None) -> float | None:
        return None if timeout_s is None else self._clock.now() + timeout_s

    async def _ask(self, begin: Callable[..., None], *values: object) -> events.Value:
        """Give a request to the allocator and wait for the answer; cancellation withdraws it."""
        self._number = number = self._number + 1
        if not self._tickets:
            self._requested.set()
        ticket = self._tickets[number] = _Ticket()
        try:
            begin(number, *values, self._clock.now())
            self._work.set()
            if not self._ending:
                await ticket.done.wait()
        except anyio.get_cancelled_exc_class():
            # A request that is answered in the same moment can no longer be withdrawn: its caller
            # has to get the address to be able to give it back. The cancellation comes again at the
            # caller's next wait.
            if ticket.answer is None:
                raise
        finally:
            del self._tickets[number]
            if ticket.answer is None:
                self.allocator.cancel(number, self._clock.now())
                self._work.set()
        if ticket.answer is None:
            if ticket.trouble:
                raise NotStoredError(ticket.trouble)
            raise NoAddressError("the node stops; try again when it runs")
        error = ticket.answer.error
        if isinstance(error, NoAddressError) and ticket.cause:
            raise type(error)(f"gave up waiting for {ticket.cause}") from error
        if error is not None:
            raise error
        return ticket.answer.value

    async def _watch_waits(self) -> None:
        """Log what requests wait for if that takes long, and end those that wait for the disk.

        One task does this for all requests, since a timer for each would take a fifth of its time.
        """
        while True:
            if not self._tickets:
                self._requested.clear()
                await self._requested.wait()
            before = set(self._tickets)
            await anyio.sleep(EXPLAIN_AFTER_S)
            trouble = self._disk_trouble()
            for number in before & self._tickets.keys():
                ticket = self._tickets[number]
                if not ticket.cause:
                    self._explain(number, ticket)
                if trouble is not None and ticket.answer is None:
                    ticket.trouble = trouble
                    ticket.done.set()

    def _explain(self, number: int, ticket: _Ticket) -> None:
        for one in self.allocator.waiting(number):
            ticket.cause = one.cause
            who = one.ident or "weft prime"
            log.warning("no address yet", extra=kv(container=who, reason=f"waits for {one.cause}"))

    # --- looking at it ---------------------------------------------------------------------------

    def view(self) -> IpamView:
        """Return a snapshot for the API; never wait."""
        return IpamView(
            status=self.allocator.status(),
            counters=dict(self.allocator.counters),
            commits=self.commits,
            failures=self.failures,
            trouble=self._trouble,
            gateways=self.allocator.held(GATEWAY_IDENT),
        )

    def waiting(self) -> tuple[Waiting, ...]:
        """List the waiting requests, each with what it waits for."""
        return self.allocator.waiting()

    def owned(self) -> Iterator[tuple[str, tuple[Cidr, ...]]]:
        """Iterate over all addresses in use, grouped by ident."""
        return self.allocator.owned()

    # --- the task --------------------------------------------------------------------------------

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; report the start once the restored state is durable."""
        await self._settle()
        self._on_ranges(self._owned.ranges())
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._watch_waits)
            task_status.started()
            await self._serve()

    async def _serve(self) -> None:
        while True:
            deadline = self.allocator.next_deadline()
            wait_s = None if deadline is None else max(0.0, deadline - self._clock.now())
            await self._work.wait(wait_s)
            now = self._clock.now()
            if deadline is not None and now >= deadline:
                self.allocator.timeout(now)
            await self._settle()

    async def _settle(self) -> None:
        """Make the changes of all inputs durable, and release the events that they caused."""
        self._work.clear()
        change = self.allocator.take_change()
        if change is not None:
            try:
                await anyio.to_thread.run_sync(self._store.commit, change, limiter=self._threads)
            except WeftError as err:
                self._not_stored(str(err))
            except BaseException:
                # cancelled before the thread took the change: no caller is left to get an answer
                self.allocator.rollback("the node stops")
                raise
            else:
                self.commits += 1
                self._trouble = None
                self.allocator.committed()
                if self._owned.apply(change):
                    self._on_ranges(self._owned.ranges())
        self._release()

    def _not_stored(self, reason: str) -> None:
        self.failures += 1
        if reason != self._trouble:
            log.error("addresses cannot be recorded", extra=kv(reason=reason))
        self._trouble = reason
        self.allocator.rollback(reason)

    def _release(self) -> None:
        for event in self.allocator.take_events():
            match event:
                case events.Answered():
                    if (ticket := self._tickets.get(event.request)) is not None:
                        ticket.answer = event
                        ticket.done.set()
                case events.SendUnicast(peer, data):
                    self._send(peer, data)
                case events.Broadcast(source):
                    if self._channel is not None:
                        self._channel.broadcast(source)
                case events.TellOutside():
                    if self._channel is not None:
                        self._channel.tell_outside()
                case events.Notice(text, warning):
                    level = logging.WARNING if warning else logging.INFO
                    log.log(level, "address allocation", extra=kv(reason=text))

    def _send(self, peer: PeerName, data: bytes) -> None:
        if self._channel is None or not self._channel.send(peer, data):
            self.allocator.send_failed(peer, self._clock.now())
            self._work.set()


def check_ident(ident: str) -> str:
    """Return ``ident`` if it can be recorded and shown.

    Raises:
        AllocationError: ``ident`` is empty, too long, or not printable.
    """
    if not ident or len(ident) > IDENT_LEN_MAX or not ident.isprintable():
        raise AllocationError(f"not a valid identifier of a container: {ident[:64]!r}")
    return ident
