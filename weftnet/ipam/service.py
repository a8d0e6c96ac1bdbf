"""Address allocation as a service: one task runs the allocator, its store and its timer.

Callers hand their inputs to the allocator at once, without a queue. Then one task makes the changes
durable and publishes the responses and messages that they caused:

    inputs ──▶ Allocator ──▶ change ──▶ commit (worker thread) ──▶ results, messages
      ▲ more come in while a commit is in progress and share the next one ◀┘

The allocator can undo only one change, so it has one commit in progress at a time, which shares its
flush with the state file's other changes. A commit that fails (disk full, read-only) is undone: its
callers get the reason, and the service goes on.
Snapshots for status are taken from memory and never wait.

When a request returns, its changes are durable. Cancelling the task that waits in a request
withdraws it, and no record of it stays unless it had been granted already.

Requests take and return the types of :mod:`ipaddress`, and translate between the addresses of
custom subnets and the numbers of their slots (:mod:`weftnet.ipam.mapping`). The methods with
``number`` in their names translate nothing: Weave Net's HTTP API works on the ring's own numbers.

Source of truth: docs/protocol/addresses.md#requests.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, IPv6Address
from typing import Final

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
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import keep_running
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Notification, Trigger
from weftnet.contract.networks import NamedNetwork
from weftnet.ipam import events
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.lookups import NO_LOOKUPS, ContainerAt, ListedNick, Lookups
from weftnet.ipam.channel import MeshChannel, reads_deltas
from weftnet.ipam.database import IpamStore
from weftnet.ipam.idents import GATEWAY_IDENT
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
from weftnet.ipam.owned_ranges import OwnedTokens
from weftnet.ipam.ring.ring import RingError
from weftnet.ipam.settings import IpamSettings
from weftnet.ipam.status import IpamView, Waiting
from weftnet.ipam.store import Allocation, Change, Store
from weftnet.mesh.interface import Mesh
from weftnet.state.store import StateStore

log = logging.getLogger(__name__)

IDENT_LEN_MAX: Final = 1024
#: The time after which the log says what a request waits for.
EXPLAIN_AFTER_S: Final = 1.0
_SHARE_S: Final = 2.0

#: A check that may refuse a request by raising an AllocationError. It is awaited with None before
#: an allocation, and with the ring address before the claim of an address that is not in use yet.
Guard = Callable[[int | None], Awaitable[None]]


class _Request(msgspec.Struct):
    """A pending request.

    ``cause`` names what the request waits for, if that takes long. ``disk_error`` is the reason why
    the disk does not respond, if the request has ended because of that.
    """

    done: anyio.Event = msgspec.field(default_factory=anyio.Event)
    result: events.RequestResult | None = None
    cause: str = ""
    disk_error: str = ""


class IpamService:
    """The address allocation of one node.

    All methods are for the event loop's thread. Every request that changes something may raise
    NotStoredError, as for a full disk.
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
        rng: random.Random | None = None,
    ) -> None:
        """Load the state from the store.

        ``in_use`` are addresses found on this host, ``on_bridge`` those found on the bridge. An
        address on the bridge may have another owner in the store; then the store is right.

        Without a ``mesh`` no other peer is reachable.
        ``disk_error`` returns the reason why nothing can be recorded now, or None.
        ``forwarding`` returns the peers whose containers are reached while their control is down.
        A node in Kubernetes has a ``guard``, which protects the fixed addresses of pods.
        ``listed_nick`` and ``container_at`` supply the names of hosts and containers for messages.

        Raises:
            ConfigError: the store cannot be read, or contradicts itself.
        """
        self._store = store
        lookups = Lookups(partial(reads_deltas, mesh), listed_nick, container_at)
        self.allocator = Allocator(options, time.monotonic(), rng or random.SystemRandom(), lookups)
        stored = store.load()
        try:
            self.allocator.restore(stored, in_use, time.monotonic(), on_bridge)
        except RingError as err:
            raise ConfigError(
                f"--db-prefix: the state file is damaged: {err}; move it away to start afresh"
            ) from err
        self._owned = OwnedTokens(options.name, options.universe.range, stored.entries)
        #: The addresses that containers get for the numbers that requests take and return.
        self.plan = plan
        #: The range that all peers allocate from.
        self.universe = IPv4Network(tuple(options.universe))
        #: The subnet for requests that name none; it overlaps the universe.
        self.default_subnet = IPv4Network(tuple(options.default_subnet or options.universe))
        #: The number of changes made durable, and of changes that failed.
        self.commits = self.failures = 0
        self._forwarding = forwarding
        self._disk_error = disk_error
        #: The ranges that this peer owns, at the start and after every change of them.
        self.ranges_changed = Signal[[list[Range]]]()
        #: A change is durable; ``ranges_changed``, callers and peers learn of it afterwards.
        self.committed = Signal[[Change]]()
        #: An ident allocates or claims an address, maybe one that it has already.
        self.requested = Signal[[str]]()
        #: The user has removed the peer with this name or nickname.
        self.peer_removed = Signal[[str]]()
        #: This node begins to leave the network (True), or takes part again (False).
        self.leaving = Signal[[bool]]()
        self._guard = guard
        self._requests: dict[int, _Request] = {}
        #: Set when there are requests for :meth:`_watch_waits`.
        self._requested = Trigger()
        self._ending = False
        self._fixed_ipv6: Mapping[IPv6Address, str] = {}
        self._last_request = 0
        self._work = Trigger()
        self._worked = Notification()
        self._channel = None if mesh is None else MeshChannel(mesh, self.allocator, self._work.set)
        #: A thread of our own: name lookups share the default threads and may be slow.
        self._threads = anyio.CapacityLimiter(1)

    def topology_changed(self, gone: tuple[PeerName, ...]) -> None:
        """Handle a change of peers, routes or targets; ``gone`` are the removed peers."""
        if self._channel is not None:
            self._channel.topology_changed(gone)

    def set_duplicate_name(self, exists: bool) -> None:
        """Set whether peers refuse this node for its name; while they do, nothing is allocated."""
        self.allocator.set_duplicate_name(time.monotonic(), exists=exists)
        self._work.set()

    def set_leased(self, leased: Mapping[int, bool]) -> None:
        """See :meth:`weftnet.ipam.allocator.allocator.Allocator.set_leased`."""
        self.allocator.set_leased(leased, time.monotonic())
        self._work.set()

    def set_fixed_ipv6(self, idents: Mapping[IPv6Address, str]) -> None:
        """Set this host's IPv6 addresses that are not mapped, so that duplicates are reported."""
        if idents != self._fixed_ipv6:
            self._fixed_ipv6 = idents
            self.allocator.outside.set_ipv6(idents)
            self._work.set()

    # --- requests --------------------------------------------------------------------------------

    async def allocate(
        self,
        ident: str,
        subnet: IPv4Network | None = None,
        *,
        is_container: bool = False,
        preferred: Iterable[IPv4Address] = (),
        timeout_s: float | None = None,
    ) -> IPv4Interface:
        """Return the address that ``ident`` has in ``subnet``, or allocate one.

        The call waits for consensus and for space from other peers, without a limit or for
        ``timeout_s``. With ``is_container`` the address is freed when the container is reported
        dead. A free address of ``preferred`` is taken first, even in its quarantine.

        Raises:
            OutOfBoundsError: the subnet is outside the universe.
            NoAddressError: no address was available within ``timeout_s``.
            RequestCancelledError: the container died, or address allocation was shut down.
        """
        with self._errors_in_addresses():
            found = await self.allocate_in_ring(
                ident,
                None if subnet is None else subnet_to_ring(self.plan, subnet),
                is_container=is_container,
                preferred=map(self._ring_address, preferred),
                timeout_s=timeout_s,
            )
        return self._address(found)

    async def claim(
        self,
        ident: str,
        cidr: IPv4Interface,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Record that ``ident`` uses a specific address, inside the universe or not.

        With ``no_error_on_unknown`` the call returns at once if the address's owner is unknown or
        unreachable, and the claim is retried in the background.

        Raises:
            ClaimConflictError: another ident uses the address, on this host or at the address's
                owner.
            NoAddressError: the address's owner has not granted it within ``timeout_s``.
            RequestCancelledError: as for :meth:`allocate`.
        """
        with self._errors_in_addresses():
            await self.claim_in_ring(
                ident,
                to_ring(self.plan, Cidr(int(cidr.ip), cidr.network.prefixlen)),
                is_container=is_container,
                no_error_on_unknown=no_error_on_unknown,
                timeout_s=timeout_s,
            )

    async def lookup(self, ident: str, subnet: IPv4Network | None = None) -> list[IPv4Interface]:
        """List the addresses of ``ident`` in the subnet, except its first and last."""
        where = cidr_of(subnet or self.default_subnet).host_range
        found = map(self._address, await self.lookup_in_ring(ident, Cidr(0, 0)))
        return [each for each in found if where.contains(int(each))]

    async def free(self, ident: str, address: IPv4Address) -> None:
        """Free one address of ``ident``. Raises NotHeldError."""
        await self.free_in_ring(ident, self._recorded_ring_address(ident, address))

    async def reassign(self, ident: str, address: IPv4Address, to: str) -> None:
        """Make ``to`` the owner of an address of ``ident``. Raises NotHeldError."""
        ring_address = self._recorded_ring_address(ident, address)
        await self._submit(self.allocator.reassign, ident, ring_address, to)

    async def delete(self, ident: str) -> None:
        """Free all addresses of ``ident``. Raises NotHeldError if it has none."""
        await self._submit(self.allocator.delete, ident)

    async def next_contested(self) -> IPv4Address:
        """Wait until a container needs the host's own address in an isolated network."""
        while not self.allocator.contested:
            await self._worked.wait()
        return self._address(Cidr(min(self.allocator.contested), 32)).ip

    @contextmanager
    def giving_up(self, address: IPv4Address) -> Iterator[None]:
        """Let the block allocate another address for the host, and free this one.

        Otherwise the claims that wait for it fail, with the block's error as their reason.
        """
        ring_address, reason = self._ring_address(address), "its move was interrupted"
        self.allocator.contest(ring_address)
        try:
            yield
        except WeftError as err:
            reason = str(err)
            raise
        finally:
            if ring_address in self.allocator.contested:
                self.allocator.keep(ring_address, reason, time.monotonic())
                self._work.set()

    def check_subnet(self, ident: str, subnet: IPv4Network) -> None:
        """Check the subnet of an interface, since :meth:`allocate` takes it for an ``ip_range``.

        Raises:
            OutOfBoundsError: it is a part of an isolated network, and new to ``ident``.
        """
        with self._errors_in_addresses():
            self.check_ring_subnet(ident, subnet_to_ring(self.plan, subnet))

    def _address(self, ring_address: Cidr) -> IPv4Interface:
        return IPv4Interface(tuple(from_ring(self.plan, ring_address)))

    def _ring_address(self, address: IPv4Address) -> int:
        return to_ring(self.plan, Cidr(int(address), 32)).addr

    def _recorded_ring_address(self, ident: str, address: IPv4Address) -> int:
        """Return the number of an address; one with a wider subnet is recorded as it is."""
        is_as_given = self.allocator.holder(int(address)) == ident
        return int(address) if is_as_given else self._ring_address(address)

    @contextmanager
    def _errors_in_addresses(self) -> Iterator[None]:
        """Let the errors of the block name addresses, not the numbers of slots."""
        try:
            yield
        except AllocationError as err:
            if self.plan.custom.slots:
                err.args = (with_addresses(self.plan, str(err)),)
            raise

    # --- requests in the ring's numbers ----------------------------------------------------------

    async def allocate_in_ring(
        self,
        ident: str,
        subnet: Cidr | None = None,
        *,
        is_container: bool = False,
        preferred: Iterable[int] = (),
        timeout_s: float | None = None,
    ) -> Cidr:
        """Allocate a number; see :meth:`allocate`."""
        if self._guard is not None and not self.allocator.held(ident):
            await self._guard(None)
        self.requested.emit(ident)
        value = await self._submit(
            partial(
                self.allocator.allocate,
                is_container=is_container,
                preferred=preferred,
                deadline=self._deadline(timeout_s),
            ),
            check_ident(ident),
            subnet,
        )
        if not isinstance(value, Cidr):
            raise AssertionError("allocate returns a Cidr")
        return value

    async def claim_in_ring(
        self,
        ident: str,
        cidr: Cidr,
        *,
        is_container: bool = False,
        no_error_on_unknown: bool = False,
        timeout_s: float | None = None,
    ) -> None:
        """Claim a number; see :meth:`claim`."""
        if self._guard and not no_error_on_unknown and self.allocator.holder(cidr.addr) is None:
            await self._guard(cidr.addr)
        self.requested.emit(ident)
        await self._submit(
            partial(
                self.allocator.claim,
                is_container=is_container,
                no_error_on_unknown=no_error_on_unknown,
                deadline=self._deadline(timeout_s),
            ),
            check_ident(ident),
            cidr,
        )

    async def lookup_in_ring(self, ident: str, subnet: Cidr | None = None) -> tuple[Cidr, ...]:
        """List the numbers of ``ident`` in ``subnet``; None means the default subnet."""
        value = await self._submit(self.allocator.lookup, ident, subnet)
        if not isinstance(value, tuple) or isinstance(value, Cidr):
            raise AssertionError("lookup returns Cidrs")
        return value

    async def free_in_ring(self, ident: str, ring_address: int) -> None:
        """Free one number of ``ident``. Raises NotHeldError."""
        await self._submit(self.allocator.free, ident, ring_address)

    def check_ring_subnet(self, ident: str, subnet: Cidr) -> None:
        """Check a subnet of the ring; see :meth:`check_subnet`."""
        network = self.allocator.network_around(subnet)
        if network is None or network.subnet.prefixlen == subnet.prefix_len:
            return
        if not any(subnet.range.contains(one.addr) for one in self.allocator.held(ident)):
            raise OutOfBoundsError(
                f'{subnet} is a part of the network "{network.name}" ({network.subnet}); '
                "choose a subnet outside of it, or join that network"
            )

    # --- the ring --------------------------------------------------------------------------------

    async def prime(self, timeout_s: float | None = None) -> None:
        """Wait until there is a ring; start its initialisation if necessary."""
        await self._submit(partial(self.allocator.prime, deadline=self._deadline(timeout_s)))

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Set the networks of all hosts, whose gateways and isolated subnets are then kept free."""
        self.allocator.set_networks(map(network_to_ring, networks))
        if self.allocator.shares.is_due or self.allocator.shares.needs_ticks:
            self._work.set()

    def take_default_share(self) -> None:
        """Request a part of the default subnet as soon as there is a ring, unless there is one."""
        self.allocator.shares.add_default()
        self._work.set()

    async def take_share(self, subnet: IPv4Network, ip_range: IPv4Network | None = None) -> None:
        """Get a fair part of an isolated network, for containers and for the host itself.

        The call waits briefly; the requests outlast the wait.
        """
        pools = (ip_range or subnet, host_pool(subnet, ip_range))
        subnets = {subnet_to_ring(self.plan, one) for one in pools}
        for one in subnets:
            self.allocator.take_share(one, time.monotonic())
        self._work.set()
        is_expected = self.allocator.shares.is_expected
        with anyio.move_on_after(_SHARE_S):
            while any(is_expected(one.range, time.monotonic()) for one in subnets):
                await self._worked.wait()

    def seed_ring(self) -> None:
        """Initialise the ring with this peer as the owner of the whole range."""
        self.allocator.seed_ring(time.monotonic())
        self._work.set()

    async def take_over(self, peer: str, *, force: bool = False) -> int:
        """Take a dead peer's ranges; return how many addresses. Raises TakeOverRefusedError."""
        request = partial(self.allocator.take_over, force=force, forwarding=self._forwarding())
        value = await self._submit(request, peer)
        if not isinstance(value, int):
            raise AssertionError("take_over returns a number")
        self.peer_removed.emit(peer)
        return value

    async def shutdown(self, *, persistent: bool = False) -> None:
        """Give this node's ranges to another peer, and cancel all other requests from now on.

        ``persistent``: also after a restart, until :meth:`resume`.
        """
        self.leaving.emit(True)
        await self._submit(partial(self.allocator.shutdown, persistent=persistent))

    async def resume(self) -> None:
        """Allocate addresses again after :meth:`shutdown`."""
        await self._submit(self.allocator.resume)
        self.leaving.emit(False)

    def container_died(self, ident: str) -> None:
        """Free the addresses of a container, unless it starts again soon."""
        self.allocator.container_died(ident, time.monotonic())
        self._work.set()

    def container_started(self, ident: str) -> None:
        """Keep the addresses of a container that runs, or runs again."""
        self.allocator.container_started(ident, time.monotonic())
        self._work.set()

    async def stop(self) -> None:
        """Fail all waiting and future requests, because the node is shutting down."""
        self._ending = True
        for request in self._requests.values():
            request.done.set()

    def _deadline(self, timeout_s: float | None) -> float | None:
        return None if timeout_s is None else time.monotonic() + timeout_s

    async def _submit(self, begin: Callable[..., None], *values: object) -> events.Value:
        """Submit a request to the allocator and wait for the result; cancellation withdraws it."""
        self._last_request = number = self._last_request + 1
        if not self._requests:
            self._requested.set()
        request = self._requests[number] = _Request()
        try:
            begin(number, *values, time.monotonic())
            self._work.set()
            if not self._ending:
                await request.done.wait()
        except anyio.get_cancelled_exc_class():
            # A request that completes in the same moment can no longer be withdrawn: its caller
            # has to get the address to be able to free it. The cancellation comes again at the
            # caller's next wait.
            if request.result is None:
                raise
        finally:
            del self._requests[number]
            if request.result is None:
                self.allocator.cancel(number, time.monotonic())
                self._work.set()
        if request.result is None:
            if request.disk_error:
                raise NotStoredError(request.disk_error)
            raise ShuttingDownError("the node is shutting down; try again when it runs")
        error = request.result.error
        if isinstance(error, NoAddressError) and request.cause:
            raise type(error)(f"gave up waiting for {request.cause}") from error
        if error is not None:
            raise error
        return request.result.value

    async def _watch_waits(self) -> None:
        """Log what requests wait for if that takes long, and end those that wait for the disk.

        One task does this for all requests, since a timer for each would slow every request down.
        """
        while True:
            if not self._requests:
                self._requested.clear()
                await self._requested.wait()
            before = set(self._requests)
            await anyio.sleep(EXPLAIN_AFTER_S)
            error = self._disk_error()
            for number in before & self._requests.keys():
                request = self._requests[number]
                if not request.cause:
                    self._explain(number, request)
                if error is not None and request.result is None:
                    request.disk_error = error
                    request.done.set()

    def _explain(self, number: int, request: _Request) -> None:
        for one in self.allocator.waiting(number):
            request.cause = one.cause
            who = one.ident or "weft prime"
            log.warning("no address yet", extra=kv(container=who, reason=f"waits for {one.cause}"))

    # --- status ----------------------------------------------------------------------------------

    def view(self) -> IpamView:
        """Return a snapshot for the API; never wait."""
        return IpamView(
            status=self.allocator.status(),
            counters=dict(self.allocator.counters),
            commits=self.commits,
            failures=self.failures,
            gateways=self.allocator.held(GATEWAY_IDENT),
        )

    def waiting(self) -> tuple[Waiting, ...]:
        """List the waiting requests, each with what it waits for."""
        return self.allocator.waiting()

    def owned(self) -> Iterator[tuple[str, tuple[IPv4Interface, ...]]]:
        """Iterate over all idents and their addresses, as they are at the time of the call."""
        return (
            (ident, tuple(map(self._address, numbers)))
            for ident, numbers in list(self.allocator.owned())
        )

    def holder(self, address: IPv4Address) -> str | None:
        """Return the ident that has an address on this host."""
        return self.allocator.holder(self._ring_address(address))

    def refused(self, ident: str) -> list[IPv4Interface]:
        """List the addresses of ``ident`` that the peer who owns them has allocated too."""
        return list(map(self._address, self.allocator.refused(ident)))

    def owns(self, address: IPv4Address) -> bool:
        """Return whether an address is in this peer's part of the ring, allocated or free."""
        return self.allocator.owns(self._ring_address(address))

    # --- the task --------------------------------------------------------------------------------

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; report the start after one attempt to store the restored state."""
        await self._commit()
        self.ranges_changed.emit(self._owned.ranges())
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_running, "watch address requests", self._watch_waits)
            task_status.started()
            await keep_running("allocate addresses", self._serve)

    async def _serve(self) -> None:
        while True:
            await self._commit()
            deadline = self.allocator.next_deadline()
            wait_s = None if deadline is None else max(0.0, deadline - time.monotonic())
            await self._work.wait(wait_s)
            now = time.monotonic()
            if deadline is not None and now >= deadline:
                self.allocator.timeout(now)

    async def _commit(self) -> None:
        """Make the changes of all inputs durable, and publish the events that they caused."""
        self._work.clear()
        change = self.allocator.take_change()
        if change is not None:
            try:
                await run_in_thread(self._store.commit, change, limiter=self._threads)
            except WeftError as err:
                self.failures += 1
                self.allocator.rollback(str(err))
            except BaseException:
                # cancelled before the thread took the change: no caller is left to get a result
                self.allocator.rollback("the node is shutting down")
                raise
            else:
                self.commits += 1
                self.allocator.committed()
                self.committed.emit(change)
                if self._owned.apply(change):
                    self.ranges_changed.emit(self._owned.ranges())
        self._publish()
        self._worked.notify_all()

    def _publish(self) -> None:
        for event in self.allocator.take_events():
            match event:
                case events.RequestResult():
                    if (request := self._requests.get(event.request)) is not None:
                        request.result = event
                        request.done.set()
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
            self.allocator.send_failed(peer, time.monotonic())
            self._work.set()


def mapping_of(ipam: IpamService | None) -> AddressMapping:
    """Return the address mapping of a node. A node without IPAM maps no addresses."""
    if ipam is None:
        return AddressMapping()
    return AddressMapping(ipam.plan, ipam.universe, ipam.default_subnet)


def check_ident(ident: str) -> str:
    """Return ``ident`` if it can be recorded and shown.

    Raises:
        AllocationError: ``ident`` is empty, too long, or not printable.
    """
    if not ident or len(ident) > IDENT_LEN_MAX or not ident.isprintable():
        raise AllocationError(f"not a valid identifier of a container: {ident[:64]!r}")
    return ident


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

    def in_ring(one: Allocation) -> Allocation:
        return Allocation(
            *to_ring(plan, Cidr(one.addr, one.prefix_len)), one.ident, one.is_container
        )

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
    )
