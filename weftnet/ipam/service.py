"""IpamService is the interface through which the rest of the node allocates and frees addresses.

Callers pass their inputs directly to the sans-IO allocator, without a queue. One task then writes
the resulting changes to disk, and afterwards publishes the responses and messages:

    inputs ──▶ Allocator ──▶ change ──▶ commit (worker thread) ──▶ results, messages
       ▲ inputs that arrive during a commit share the next commit ◀┘

Only one commit is in progress at a time, because the allocator can undo only one. The commit shares
its disk flush with other changes of the state file. If a commit fails, as on a full or read-only
disk, the change is undone, its callers get the reason, and the service continues. Snapshots for
status are taken from memory, and never wait for the disk.

When a request returns, its changes are durable. If the task that waits for a request is cancelled,
the request is withdrawn. It then leaves no record, unless it had already been granted.

A request is an object that holds its own result, and :meth:`IpamService.submit` runs it. Requests
know only the addresses that the allocator records, called *ring addresses*, as Weave Net's HTTP API
does. The methods that take or return the types of :mod:`ipaddress` translate the addresses of
*custom subnets*, which lie outside the allocation range (:mod:`weftnet.ipam.mapping`). An *ident*
is the name under which an address is allocated, such as a container's ID.

Ref: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address
from typing import Any, Final

import anyio
import msgspec
from anyio.abc import TaskStatus

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import (
    AllocationError,
    ConfigError,
    NoAddressError,
    NotStoredError,
    OutOfBoundsError,
    ShuttingDownError,
    WeftError,
)
from weftnet.base.ip import Interface
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import keep_running
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Notification, Trigger
from weftnet.contract.features import Feature
from weftnet.contract.networks import NamedNetwork
from weftnet.ipam import events
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.context import AddressState
from weftnet.ipam.allocator.lifecycle import Resume, Shutdown, TakeOver
from weftnet.ipam.allocator.lookups import NO_LOOKUPS, ContainerAt, ListedNick, Lookups
from weftnet.ipam.allocator.queue import AddressRequest
from weftnet.ipam.allocator.reservations import Reservations
from weftnet.ipam.allocator.waiting import list_waiting
from weftnet.ipam.channel import MeshChannel, offers, reads_deltas
from weftnet.ipam.claim import Claim
from weftnet.ipam.database import IpamStore
from weftnet.ipam.events import Request
from weftnet.ipam.mapping import (
    AddressMapping,
    cidr_of,
    from_ring,
    host_pool,
    network_to_ring,
    subnet_to_ring,
    to_ring,
    with_addresses,
)
from weftnet.ipam.options import AllocatorOptions
from weftnet.ipam.report import state_of
from weftnet.ipam.requests import Delete, Free, Lookup, Prime, Reassign
from weftnet.ipam.ring.ring import RingError, ring_name
from weftnet.ipam.settings import IpamSettings
from weftnet.ipam.status import AllocatorState, IpamView, Waiting
from weftnet.ipam.store import Allocation, IpamChange, RingEntry, Store
from weftnet.mesh.interface import Mesh
from weftnet.state.database import RESTORED
from weftnet.state.store import StateStore

log = logging.getLogger(__name__)

IDENT_LEN_MAX: Final = 1024
#: Seconds that a request waits before the cause of the wait is logged.
EXPLAIN_AFTER_S: Final = 1.0
_SHARE_S: Final = 2.0

#: A check that may refuse a request by raising an AllocationError. It is awaited with None before
#: an allocation, and with the ring address before the claim of an address that is not in use yet.
Guard = Callable[[int | None], Awaitable[None]]


class _Caller(msgspec.Struct):
    """The task that waits for a request.

    If the request takes long, ``cause`` says what it waits for. If the request was ended because
    the disk does not respond, ``disk_error`` has the reason.
    """

    done: anyio.Event = msgspec.field(default_factory=anyio.Event)
    cause: str = ""
    disk_error: str = ""


class IpamService:
    """The address allocation of one node.

    Call all methods from the event loop's thread. Every request that changes state may raise
    NotStoredError, for example if the disk is full.
    """

    def __init__(
        self,
        options: AllocatorOptions,
        store: Store,
        in_use: Iterable[Allocation] = (),
        on_bridge: Iterable[Allocation] = (),
        *,
        plan: AddressPlan = IPV4_ONLY,
        mesh: Mesh | None = None,
        disk_error: Callable[[], str | None] = lambda: None,
        forwarding: Callable[[], Container[int]] = frozenset,
        guard: Guard | None = None,
        listed_nick: ListedNick = NO_LOOKUPS.listed_nick,
        container_at: ContainerAt = NO_LOOKUPS.container_at,
        end_restore: Callable[[], None] | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Load the state from the store.

        ``in_use`` are the addresses that were found in use on this host, and they override the
        store. ``on_bridge`` are the addresses that were found on the bridge. If the store has
        another ident for an address on the bridge, the store wins.

        Without a ``mesh`` no other peer is reachable.
        ``disk_error`` returns the reason why nothing can be recorded now, or None.
        ``forwarding`` returns the peers that still forward frames although their control is down.
        A node in Kubernetes has a ``guard``, which protects the fixed addresses of pods.
        ``listed_nick`` and ``container_at`` supply the names of hosts and containers for messages.
        ``end_restore`` is given if the state is a backup's, and records that it is up to date now.

        Raises:
            ConfigError: the store cannot be read, or contradicts itself.
        """
        self._store = store
        lookups = Lookups(partial(reads_deltas, mesh), listed_nick, container_at)
        if mesh is not None:
            lookups = lookups._replace(
                has_route=lambda peer: mesh.routes.frame_hop(peer) is not None,
                disconnects=partial(offers, mesh, Feature.DUPLICATES),
            )
        self._allocator = Allocator(
            options, time.monotonic(), rng or random.SystemRandom(), lookups
        )
        self._context, self._state = self._allocator.context, self._allocator.context.state
        #: Addresses in use both here and on another host.
        self.duplicates = self._allocator.duplicates
        #: Addresses in use, here and on other hosts, that their host does not own in the ring.
        self.outside = self._allocator.outside
        try:
            self._allocator.restore(store.load(), in_use, time.monotonic(), on_bridge)
        except RingError as err:
            raise ConfigError(
                f"--db-prefix: the state file is damaged: {err}; move it away to start afresh"
            ) from err
        self._end_restore = end_restore
        if end_restore is not None:
            self._context.hold_down.begin_restore()
        #: Says which IPv4 and IPv6 addresses a container gets for an allocated address.
        self.plan = plan
        #: The range that all peers allocate from.
        self.universe = IPv4Network(tuple(options.universe))
        #: The subnet for requests that name no subnet. It overlaps ``universe``.
        self.default_subnet = IPv4Network(tuple(options.default_subnet or options.universe))
        #: The number of changes made durable, and of changes that failed.
        self.commits = self.failures = 0
        self._forwarding = forwarding
        self._disk_error = disk_error
        #: Emitted with the ranges that this peer owns, at the start and whenever they change.
        self.ranges_changed = Signal[[list[Range]]]()
        #: Emitted when a change is durable, before ``ranges_changed`` and before any response.
        self.committed = Signal[[IpamChange]]()
        #: Emitted with the ident of each allocation or claim, even if it has the address already.
        self.requested = Signal[[str]]()
        #: Emitted with the name or nickname of a peer that the user has removed (``rmpeer``).
        self.peer_removed = Signal[[str]]()
        #: Emitted with True when this node begins to leave the network, with False when it resumes.
        self.leaving = Signal[[bool]]()
        self._guard = guard
        self._callers: dict[Request[Any], _Caller] = {}
        #: Set when there are requests for :meth:`_watch_waits`.
        self._requested = Trigger()
        self._ending = False
        self._fixed_ipv6: Mapping[IPv6Address, str] = {}
        self._work = Trigger()
        self._worked = Notification()
        self._channel = None if mesh is None else MeshChannel(mesh, self._allocator, self._work.set)
        #: Commits have their own thread limit, since slow DNS lookups may fill the default pool.
        self._threads = anyio.CapacityLimiter(1)

    def topology_changed(self, gone: tuple[PeerName, ...]) -> None:
        """Handle a change of peers, routes or targets; ``gone`` are the removed peers."""
        if self._channel is not None:
            self._channel.topology_changed(gone)

    def set_duplicate_name(self, exists: bool) -> None:
        """Set whether another host has this node's name; while that is so, nothing is allocated."""
        self._allocator.set_duplicate_name(time.monotonic(), exists=exists)
        self._work.set()

    def set_leased(self, leased: Mapping[int, bool]) -> None:
        """Set the addresses that Kubernetes Leases grant; see :meth:`Allocator.set_leased`."""
        self._allocator.set_leased(leased, time.monotonic())
        self._work.set()

    def set_fixed_ipv6(self, idents: Mapping[IPv6Address, str]) -> None:
        """Set this host's IPv6 addresses that have no ring address, to detect duplicates."""
        if idents != self._fixed_ipv6:
            self._fixed_ipv6 = idents
            self.outside.set_ipv6(idents)
            self._work.set()

    def set_reserved(self, ranges: Iterable[Range], *, exclusive: bool) -> None:
        """Replace the :class:`Reservations`; waiting requests notice that at the next tick."""
        self._context.reservations = Reservations(ranges, exclusive=exclusive)

    def recheck_duplicates(self) -> None:
        """Compare the addresses with the peers' lists, since a container has ended or returned."""
        self._work.set()

    # --- requests --------------------------------------------------------------------------------

    async def submit[T](self, request: Request[T]) -> T:
        """Run a request and return its result, or raise its error; cancellation withdraws it."""
        if isinstance(request, AddressRequest):
            await self._admit(request)
        if not self._callers:
            self._requested.set()
        caller = self._callers[request] = _Caller()
        try:
            self._allocator.submit(request, time.monotonic())
            self._work.set()
            if not self._ending:
                await caller.done.wait()
        except anyio.get_cancelled_exc_class():
            # If the request completed at the moment of the cancellation, it cannot be withdrawn.
            # Return its result, so that the caller knows the address and can free it. The
            # cancellation is raised again at the caller's next await.
            if not request.is_done:
                raise
        finally:
            del self._callers[request]
            if not request.is_done:
                self._allocator.cancel(request, time.monotonic())
                self._work.set()
        if not request.is_done:
            if caller.disk_error:
                raise NotStoredError(caller.disk_error)
            raise ShuttingDownError("the node is shutting down; try again when it runs")
        if isinstance(error := request.error, NoAddressError) and caller.cause:
            raise type(error)(f"gave up waiting for {caller.cause}") from error
        return request.result()

    async def allocate(
        self,
        ident: str,
        subnet: IPv4Network | None = None,
        *,
        is_container: bool = False,
        name: str = "",
        timeout_s: float | None = None,
    ) -> IPv4Interface:
        """Return the address that ``ident`` has in ``subnet``, or allocate one.

        The call waits for the ring to be initialised and for free addresses from other peers, for
        at most ``timeout_s`` if that is given. With ``is_container`` the address is freed when the
        container is reported dead. If a container with this ``name`` has had an address in the
        subnet, that address is taken first (see :meth:`remember`).

        Raises:
            OutOfBoundsError: the subnet is outside the allocation range.
            NoAddressError: no address was available within ``timeout_s``.
            RequestCancelledError: the container died, or address allocation was shut down.
        """
        pool = subnet_to_ring(self.plan, subnet or self.default_subnet)
        request = Allocate(ident, pool, is_container, name=name, timeout_s=timeout_s)
        with self._errors_in_addresses():
            return self._address(await self.submit(request))

    async def claim(
        self,
        ident: str,
        cidr: IPv4Interface,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Record that ``ident`` uses a specific address, inside or outside the allocation range.

        With ``no_error_on_unknown`` the call returns at once if the address's owner is unknown or
        unreachable, and the claim is retried in the background.

        Raises:
            ClaimConflictError: another ident uses the address, on this host or on the peer that
                owns the address.
            NoAddressError: the address's owner has not granted it within ``timeout_s``.
            RequestCancelledError: the container died, or address allocation was shut down.
        """
        wanted = to_ring(self.plan, Cidr(int(cidr.ip), cidr.network.prefixlen))
        request = Claim(
            ident,
            wanted,
            is_container,
            no_error_on_unknown=no_error_on_unknown,
            timeout_s=timeout_s,
        )
        with self._errors_in_addresses():
            await self.submit(request)

    async def lookup(self, ident: str, subnet: IPv4Network | None = None) -> list[IPv4Interface]:
        """List the addresses of ``ident`` in a subnet, except the subnet's first and last one."""
        where = cidr_of(subnet or self.default_subnet).host_range
        found = map(self._address, await self.submit(Lookup(ident, Cidr(0, 0))))
        return [each for each in found if where.contains(int(each))]

    async def free(self, ident: str, address: IPv4Address) -> None:
        """Free one address of ``ident``. Raises NotHeldError."""
        await self.submit(Free(ident, self._recorded_ring_address(ident, address)))

    def remember(self, ident: str, name: str) -> None:
        """Keep the addresses of ``ident``, which are about to be freed, for the container ``name``.

        They stay free as long as there are others. ``name`` is "" if it is unknown. Kubernetes has
        its own rules for the addresses of pods, so nothing is kept there.
        """
        if not self._context.options.in_cluster:
            self._state.remember(ident, name, time.monotonic())

    def former_names(self, subnet: IPv4Network) -> set[str]:
        """Return the names of the containers that have had addresses in a subnet."""
        where = subnet_to_ring(self.plan, subnet).range
        return {use.name for addr, use in self._state.former.by_age.items() if where.contains(addr)}

    async def reassign(self, ident: str, address: IPv4Address, to: str) -> None:
        """Move an address from ``ident`` to the ident ``to``. Raises NotHeldError."""
        await self.submit(Reassign(ident, self._recorded_ring_address(ident, address), to))

    async def delete(self, ident: str) -> None:
        """Free all addresses of ``ident``. Raises NotHeldError if it has none."""
        await self.submit(Delete(ident))

    async def next_contested(self) -> IPv4Address:
        """Wait until a container needs the host's own address in an isolated network; return it."""
        while not self._context.contested:
            await self._worked.wait()
        return self._address(Cidr(min(self._context.contested), 32)).ip

    @contextmanager
    def giving_up(self, address: IPv4Address) -> Iterator[None]:
        """Wrap a ``with`` block that moves the host from ``address`` to another address.

        The block must allocate the new address and free the old one. If it does not free the old
        address, the claims that wait for that address fail, with the block's error as their reason.
        """
        ring_address, reason = self.ring_address(address), "its move was interrupted"
        self._context.contest(ring_address)
        try:
            yield
        except WeftError as err:
            reason = str(err)
            raise
        finally:
            if ring_address in self._context.contested:
                self._allocator.keep(ring_address, reason, time.monotonic())
                self._work.set()

    def check_subnet(self, ident: str, subnet: IPv4Network | Cidr) -> None:
        """Check that an interface of ``ident`` may have this subnet; a Cidr is not translated.

        :meth:`allocate` cannot make this check. It has to accept a part of an isolated network's
        subnet, because the network may allocate only from such a part (its ``ip_range``).

        Raises:
            OutOfBoundsError: the subnet is only a part of an isolated network, and ``ident`` has no
                address in it yet.
        """
        part = subnet if isinstance(subnet, Cidr) else subnet_to_ring(self.plan, subnet)
        network = self._context.subnets.around(part.range)
        if network is None or network.subnet.prefixlen == part.prefix_len:
            return
        if not any(part.range.contains(one.addr) for one in self.held(ident)):
            text = (
                f'{part} is a part of the network "{network.name}" ({network.subnet}); '
                "choose a subnet outside of it, or join that network"
            )
            raise OutOfBoundsError(text if part is subnet else with_addresses(self.plan, text))

    def _address(self, ring_address: Cidr) -> IPv4Interface:
        return IPv4Interface(tuple(from_ring(self.plan, ring_address)))

    def ring_address(self, address: IPv4Address) -> int:
        """Translate an address of a custom subnet; any other address is its own ring address."""
        return to_ring(self.plan, Cidr(int(address), 32)).addr

    def _recorded_ring_address(self, ident: str, address: IPv4Address) -> int:
        """Return the ring address under which the allocator has recorded an address of ``ident``.

        An address whose subnet is wider than its custom subnet was recorded without translation.
        """
        is_as_given = self.holder(int(address)) == ident
        return int(address) if is_as_given else self.ring_address(address)

    @contextmanager
    def _errors_in_addresses(self) -> Iterator[None]:
        """Translate the ring addresses in the block's errors to the addresses that users know."""
        try:
            yield
        except AllocationError as err:
            if self.plan.custom.slots:
                err.args = (with_addresses(self.plan, str(err)),)
            raise

    # --- the ring --------------------------------------------------------------------------------

    async def prime(self, timeout_s: float | None = None) -> None:
        """Wait until there is a ring; start its initialisation if necessary."""
        await self.submit(Prime(timeout_s=timeout_s))

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Set all hosts' networks, so that allocation avoids gateways and isolated subnets."""
        self._allocator.set_networks(map(network_to_ring, networks))
        if self._allocator.shares.is_due or self._allocator.shares.needs_ticks:
            self._work.set()

    def take_default_share(self) -> None:
        """Request a part of the default subnet once there is a ring, if this node owns none."""
        self._allocator.shares.add_default()
        self._work.set()

    async def take_share(self, subnet: IPv4Network, ip_range: IPv4Network | None = None) -> None:
        """Request a fair part of an isolated network's subnet, for containers and for the host.

        The call waits at most ``_SHARE_S`` seconds. After that the requests continue in the
        background.
        """
        pools = (ip_range or subnet, host_pool(subnet, ip_range))
        subnets = {subnet_to_ring(self.plan, pool) for pool in pools}
        for pool in subnets:
            self._allocator.take_share(pool, time.monotonic())
        self._work.set()
        is_expected = self._allocator.shares.is_expected
        with anyio.move_on_after(_SHARE_S):
            while any(is_expected(pool.range, time.monotonic()) for pool in subnets):
                await self._worked.wait()

    def renew_shares(self) -> None:
        """Request a new share of each isolated network in which this node has no free address."""
        self._allocator.shares.renew()

    def prescribe_ring(self, name: str) -> None:
        """Name the ring that this node adopts if its own ring was seeded separately from that one.

        If ``name`` is "", two nodes with different rings decide by themselves which ring survives.
        """
        self._allocator.peer_states.separate_rings.prescribed = name

    def seed_ring(self) -> None:
        """Initialise the ring with this peer as the owner of the whole range."""
        self._allocator.seed_ring(time.monotonic())
        self._work.set()

    async def take_over(self, peer: str, *, force: bool = False) -> int:
        """Take over a dead peer's ranges, and return the number of addresses gained.

        Raises:
            TakeOverRefusedError: see :class:`TakeOver`.
        """
        gained = await self.submit(TakeOver(peer, force, self._forwarding()))
        self.peer_removed.emit(peer)
        return gained

    async def shutdown(self, *, persistent: bool = False) -> None:
        """Give this node's ranges to another peer, and cancel all other requests from now on.

        With ``persistent`` the node stays in this state across restarts, until :meth:`resume`.
        """
        self.leaving.emit(True)
        await self.submit(Shutdown(persistent))

    async def resume(self) -> None:
        """Allocate addresses again after :meth:`shutdown`."""
        await self.submit(Resume())
        self.leaving.emit(False)

    def container_died(self, ident: str) -> None:
        """Free the addresses of a container, unless it starts again soon."""
        self._allocator.lifecycle.died(ident, time.monotonic())
        self._work.set()

    def container_started(self, ident: str) -> None:
        """Keep the addresses of a container that runs, or runs again."""
        self._allocator.queue.dead.pop(ident, None)
        self._work.set()

    async def stop(self) -> None:
        """Fail all waiting and future requests, because the node is shutting down."""
        self._ending = True
        for caller in self._callers.values():
            caller.done.set()

    async def _admit(self, request: AddressRequest[Any]) -> None:
        """Pass a request for an address to the guard, announce it, and check its ident."""
        if self._guard is not None:
            match request:
                case Allocate(ident=ident) if not self.held(ident):
                    await self._guard(None)
                case Claim(no_error_on_unknown=False, cidr=cidr) if not self.holder(cidr.addr):
                    await self._guard(cidr.addr)
        self.requested.emit(ident := request.ident)
        if not ident or len(ident) > IDENT_LEN_MAX or not ident.isprintable():
            raise AllocationError(f"not a valid identifier of a container: {ident[:64]!r}")

    async def _watch_waits(self) -> None:
        """Log why slow requests wait, and fail them if the disk does not respond.

        One task does this for all requests, since a timer for each would slow every request down.
        """
        while True:
            if not self._callers:
                self._requested.clear()
                await self._requested.wait()
            before = set(self._callers)
            await anyio.sleep(EXPLAIN_AFTER_S)
            error = self._disk_error()
            slow = {request: self._callers[request] for request in before & self._callers.keys()}
            for queued in self._allocator.queue.waiting():
                if queued in slow and not slow[queued].cause:
                    (waiting,) = list_waiting(self._context, [queued])
                    slow[queued].cause, who = waiting.cause, waiting.ident or "weft prime"
                    fields = kv(container=who, reason=f"waits for {waiting.cause}")
                    log.warning("no address yet", extra=fields)
            for request, caller in slow.items():
                if error is not None and not request.is_done:
                    caller.disk_error = error
                    caller.done.set()

    # --- status ----------------------------------------------------------------------------------

    def view(self) -> IpamView:
        """Return a snapshot for the API; never wait."""
        return IpamView(
            status=self._allocator.status(),
            counters=dict(self._allocator.counters),
            commits=self.commits,
            failures=self.failures,
        )

    def waiting(self) -> tuple[Waiting, ...]:
        """List the waiting requests, each with what it waits for."""
        return list_waiting(self._context, self._allocator.queue.waiting())

    def state(self) -> AllocatorState:
        """Return whether addresses can be allocated, or what they wait for."""
        return state_of(self._context, self._allocator.queue)

    @property
    def has_left(self) -> bool:
        """True from :meth:`shutdown` until :meth:`resume`."""
        return self._context.stopped

    @property
    def has_ring(self) -> bool:
        """True once the ring is initialised."""
        return bool(self._state.ring)

    @property
    def ring_name(self) -> str:
        """The name of the ring; "" without one."""
        return ring_name(self._state.ring.seeds)

    @property
    def durable_ring(self) -> tuple[RingEntry, ...]:
        """The ring's entries as peers see them; our own are those of the last commit."""
        return self._state.shown.entries

    def address_state(self, ring_address: int) -> AddressState:
        """Return what this node knows about an address in the range; the ring must not be empty."""
        return self._context.address_state(ring_address, time.monotonic())

    def held(self, ident: str) -> tuple[Cidr, ...]:
        """List the ring addresses of an ident, inside the range or not, the oldest first."""
        return self._state.allocations.cidrs_of(ident)

    def all_held(self) -> set[int]:
        """Return the ring addresses of all idents, inside the range or not."""
        return self._state.allocations.addresses()

    def records(self) -> Iterator[tuple[str, tuple[Cidr, ...]]]:
        """Iterate over all idents and their ring addresses (``GET /ip``), the oldest first."""
        return self._state.allocations.by_ident()

    def owned(self) -> Iterator[tuple[str, tuple[IPv4Interface, ...]]]:
        """Iterate over all idents and their addresses, as they are at the time of the call."""
        return ((ident, tuple(map(self._address, held))) for ident, held in list(self.records()))

    def holder(self, ring_address: int) -> str | None:
        """Return the ident that has a ring address on this host."""
        held = self._state.allocations.at(ring_address)
        return None if held is None else held.ident

    def number_of(self, ident: str, address: Interface) -> int:
        """Return an address of ``ident`` as :attr:`duplicates` and the peers' lists have it."""
        found = mapping_of(self).ring_address(address)
        return int(address.ip) if found is None else self._recorded_ring_address(ident, found.ip)

    def is_taken(self, ident: str, address: Interface) -> bool:
        """Return whether another host keeps an address outside the range that ``ident`` has too."""
        return bool(self.outside.keepers(self.number_of(ident, address)))

    def refused(self, ident: str) -> list[IPv4Interface]:
        """List the addresses of ``ident`` that their owner in the ring has allocated too."""
        is_denied = self._allocator.donations.is_denied
        return [self._address(cidr) for cidr in self.held(ident) if is_denied(cidr.addr)]

    def owns(self, ring_address: int) -> bool:
        """Return whether a ring address is in this peer's part of the ring, allocated or free."""
        return self._state.is_mine(ring_address)

    # --- the task --------------------------------------------------------------------------------

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. Signal the start after trying to commit the restored state."""
        await self._commit()
        self.ranges_changed.emit(self._state.shown.owned)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_running, "watch address requests", self._watch_waits)
            task_status.started()
            await keep_running("allocate addresses", self._serve)

    async def _serve(self) -> None:
        while True:
            await self._commit()
            if self._end_restore is not None and not self._context.hold_down.is_restoring:
                await run_in_thread(self._end_restore, limiter=self._threads)
                self._end_restore = None
            deadline = self._allocator.next_deadline()
            wait_s = None if deadline is None else max(0.0, deadline - time.monotonic())
            await self._work.wait(wait_s)
            now = time.monotonic()
            if deadline is not None and now >= deadline:
                self._allocator.timeout(now)

    async def _commit(self) -> None:
        """Make the changes of all inputs durable, and publish the events that they caused."""
        self._work.clear()
        change = self._allocator.take_change()
        if change is not None:
            try:
                await run_in_thread(self._store.commit, change, limiter=self._threads)
            except WeftError as err:
                self.failures += 1
                self._allocator.rollback(str(err))
            except BaseException:
                # The task was cancelled before the thread started the commit. No caller is left.
                self._allocator.rollback("the node is shutting down")
                raise
            else:
                self.commits += 1
                owned_before = self._state.shown.owned
                self._allocator.committed()
                self.committed.emit(change)
                if self._state.shown.owned != owned_before:
                    self.ranges_changed.emit(self._state.shown.owned)
        self._publish()
        self._worked.notify_all()

    def _publish(self) -> None:
        for event in self._allocator.take_events():
            match event:
                case Request() if event in self._callers:
                    self._callers[event].done.set()
                case events.SendUnicast(peer, data):
                    self._send(peer, data)
                case events.Broadcast(source, delta):
                    if self._channel is not None:
                        self._channel.broadcast(source, delta)
                case events.AnnounceOutside():
                    if self._channel is not None:
                        self._channel.announce_outside()
                case events.Notice(text, warning):
                    level = logging.WARNING if warning else logging.INFO
                    log.log(level, "address allocation", extra=kv(reason=text))

    def _send(self, peer: PeerName, data: bytes) -> None:
        if self._channel is None or not self._channel.send(peer, data):
            self._allocator.send_failed(peer, time.monotonic())
            self._work.set()


def mapping_of(ipam: IpamService | None) -> AddressMapping:
    """Return the address mapping of a node. A node without IPAM maps no addresses."""
    if ipam is None:
        return AddressMapping()
    return AddressMapping(ipam.plan, ipam.universe, ipam.default_subnet)


def make_ipam(
    settings: IpamSettings | None,
    plan: AddressPlan,
    mesh: Mesh,
    state: StateStore,
    in_use: Callable[[AddressMapping], Iterable[Allocation]],
    on_bridge: Callable[[Range], Iterable[Allocation]],
    *,
    forwarding: Callable[[], Container[int]],
    guard: Guard | None,
    listed_nick: ListedNick,
    container_at: ContainerAt,
) -> IpamService | None:
    """Restore a node's :class:`IpamService` from its state file; None without a range."""
    if settings is None:
        return None

    def in_ring(allocation: Allocation) -> Allocation:
        return Allocation(
            *to_ring(plan, Cidr(allocation.addr, allocation.prefix_len)),
            allocation.ident,
            allocation.is_container,
        )

    is_restored = state.setting(RESTORED) is not None
    return IpamService(
        settings.options(mesh.options.name, mesh.options.nick, mesh.options.uid),
        IpamStore(state),
        map(in_ring, in_use(settings.mapping(plan))),
        map(in_ring, on_bridge(settings.universe.range)),
        plan=plan,
        mesh=mesh,
        disk_error=state.stall_reason,
        forwarding=forwarding,
        guard=guard,
        listed_nick=listed_nick,
        container_at=container_at,
        end_restore=partial(state.set_or_defer, RESTORED, None) if is_restored else None,
    )
