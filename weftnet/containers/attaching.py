"""The steps of one attach: allocate addresses, create the interface, and store the record.

If a step fails, the earlier steps are undone. :mod:`weftnet.containers.attachments` runs these
steps while it holds the container's lock, and defines the terms *ident* and *mapped address*.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from ipaddress import IPv4Interface
from typing import Final

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.errors import (
    ClaimConflictError,
    ConfigError,
    NotStoredError,
    RequestCancelledError,
    WeftError,
    WriteError,
)
from weftnet.base.ip import Interface
from weftnet.containers.allocations import NO_IPAM, Allocations
from weftnet.containers.host_access import HostAccess
from weftnet.containers.interfaces import DesiredInterface, VethPair, logged
from weftnet.containers.inventory import is_other_end_in
from weftnet.containers.records import Attachment, unrelated
from weftnet.containers.registry import LockedContainer
from weftnet.host.address_spec import AddressSpec, FixedAddress, FromSubnet, check_length
from weftnet.host.firewall.ports import Port
from weftnet.ipam.mapping import ring_address_of, ring_addresses_of
from weftnet.linux.interface_names import (
    DEFAULT_IFNAME,
    check_container_id,
    check_ifname,
    host_ifname,
)
from weftnet.linux.link_requests import Route
from weftnet.linux.links import find_link
from weftnet.linux.netns import Netns
from weftnet.options.common import DEFAULT_BRIDGE

ADDRESSES_MAX: Final = 64
ROUTES_MAX: Final = 256
_UNDO_TIMEOUT_S: Final = 60.0
_NOTHING: Final = Attachment("", "", "", "", "")

#: A context manager that applies the packet filter's rules for a new bridge port, given its name.
#: It keeps the rules until the attachment's record is published in the registry.
Admitting = Callable[[str, Port], contextlib.AbstractAsyncContextManager[None]]


class AttachRequest(msgspec.Struct, frozen=True):
    """A request of a user or a runtime to attach a container.

    - ``netns``: the container's namespace, which the caller keeps open until the attach returns.
      If it is None, the container's end stays on the host, for the runtime to move and configure.
    - ``ident``: the ident of addresses that were allocated beforehand.
    - ``addresses``: the addresses to allocate or claim, in the order in which the container gets
      them. Each comes with its mapped address in the other family.
    - ``restores``: the request restores an earlier attachment, so no mapped addresses are added.
    - ``fixed``: further addresses, which this node does not allocate.
    - ``timeout_s``: the limit of the wait for each address; None means no limit.
    - ``arrived_at``: the monotonic time at which the call arrived. It orders the attaches.

    For the other fields, see :class:`weftnet.containers.records.Attachment` and
    :class:`weftnet.containers.interfaces.DesiredInterface`.
    """

    container: str
    netns: Netns | None
    ifname: str = DEFAULT_IFNAME
    bridge: str = DEFAULT_BRIDGE
    addresses: tuple[AddressSpec, ...] = ()
    fixed: tuple[Interface, ...] = ()
    routes: tuple[Route, ...] = ()
    mtu: int | None = None
    mac: str | None = None
    hairpin: bool = True
    multicast_route: bool = True
    network: str = ""
    label: str = ""
    memo: str = ""
    timeout_s: float | None = None
    ident: str = ""
    arrived_at: float | None = None
    restores: bool = False
    may_get_qdisc: bool = False

    def check(self) -> None:
        """Raise ConfigError if the request is invalid on any node."""
        check_container_id(self.container)
        check_ifname(self.ifname)
        check_ifname(self.bridge)
        count = len(self.addresses) + len(self.fixed)
        if not count or (count > ADDRESSES_MAX and not self.restores):
            raise ConfigError(f"attach: give 1 to {ADDRESSES_MAX} addresses")
        if len(self.routes) > ROUTES_MAX:
            raise ConfigError(f"attach: more than {ROUTES_MAX} routes")


class Attaching:
    """One attach of a locked container, whose addresses are allocated under ``ident``.

    ``holder_of`` returns the ident of another attachment on this host that has an address, or "".
    """

    def __init__(
        self,
        locked: LockedContainer,
        host: HostAccess,
        allocations: Allocations,
        request: AttachRequest,
        ident: str,
        *,
        legacy_name: bool,
        holder_of: Callable[[Interface], str],
        admitting: Admitting,
    ) -> None:
        self.ident = ident
        self._locked = locked
        self._host = host
        self._allocations = allocations
        self._request = request
        self._legacy_name = legacy_name
        self._holder_of = holder_of
        self._admitting = admitting
        self._admission = contextlib.AsyncExitStack()
        self._waiting = anyio.CancelScope()
        self._before = locked.get(request.ifname)
        #: The earlier attachment, if it is in the requested namespace. A container that was
        #: restarted has a new namespace without its old interfaces.
        self._known: Attachment | None = None
        self._held_before: tuple[Interface, ...] = ()
        #: The addresses that the container is about to get.
        self.obtained: list[Interface] = []
        #: The MAC address that the container has asked for; "" if the kernel chooses one.
        self.mac = request.mac or ""
        self._pair: VethPair | None = None

    def cancel_wait(self) -> None:
        """Fail the attach if it does not have its addresses yet."""
        self._waiting.cancel()

    async def run(self) -> Attachment:
        """Attach the container and return the record, which is then in the registry.

        Raises as :meth:`weftnet.containers.attachments.Attachments.attach`.
        """
        async with self._admission:
            return await self._run()

    async def _run(self) -> Attachment:
        arrived_at = self._request.arrived_at or time.monotonic()
        if self._before is not None:
            async with self._host.queue.slot(arrived_at):
                if await self._host.run(self._is_here, self._before):
                    self._known = self._before
        begun = await self._draft()
        # The record is written in the same flush as the first address, so that no address is ever
        # on disk without its record.
        self._locked.prepare(begun)
        try:
            try:
                await self._obtain()
            except NotStoredError:
                # If the disk refused both the record and the address, report the record's error,
                # because the record was written first.
                await self._locked.await_prepared()
                raise
            await self._locked.await_prepared()
            async with self._host.queue.slot(arrived_at):
                record = await self._create(begun)
            surplus = self._surplus(record)
            if not surplus:
                record = record.finished()
            await self._locked.stage(record)
        except BaseException:  # also a cancellation: nothing may be left half done
            with anyio.move_on_after(_UNDO_TIMEOUT_S, shield=True):
                await self._undo(begun)
            raise
        if surplus:
            with anyio.CancelScope(shield=True):
                record = await self._release_surplus(record, surplus)
        self._locked.publish(record)
        return record

    async def _create(self, begun: Attachment) -> Attachment:
        """Create the interface with the obtained addresses, and return its record."""
        every = dict.fromkeys((*begun.addresses, *self.obtained))
        addresses = tuple(sorted(every, key=lambda each: each.version))
        desired = replace(self._desired(addresses), label=begun.label)
        if taken := self._allocations.taken(self.ident, addresses):
            # The container will be disconnected. Its announcement would divert the other's clients.
            desired = replace(desired, silent=taken)
        port = Port(begun.mac or desired.mac or "", addresses, begun.bridge)
        await self._admission.enter_async_context(self._admitting(begun.host_ifname, port))
        self._pair = await self._host.run(self._attach, desired)
        return replace(
            begun,
            addresses=addresses,
            mac=self._pair.mac,
            mtu=self._pair.mtu,
            host_ifname=self._pair.host_ifname,
        )

    def _is_here(self, before: Attachment) -> bool:
        """Return whether the earlier attachment is in the requested namespace."""
        if (netns := self._request.netns) is None:
            return False
        if before.netns_id is not None:
            return before.netns_id == netns.ident
        # an attachment that was found without a record has no namespace id; ask the kernel
        link = find_link(self._host.netlink, before.host_ifname)
        return link is not None and is_other_end_in(self._host.netlink, link, netns)

    def _attach(self, desired: DesiredInterface) -> VethPair:
        attacher, before = self._host.attacher, self._before
        if before is not None and self._known is None and before.host_ifname != desired.host_ifname:
            # Attacher.attach() replaces an old pair only if it has the same name. An old pair with
            # another name would stay, and both pairs would have the addresses.
            attacher.detach(before.container, before.ifname, host_name=before.host_ifname)
        netns = self._request.netns
        return attacher.offer(desired) if netns is None else attacher.attach(netns, desired)

    async def _draft(self) -> Attachment:
        """Build the record of the unfinished attachment.

        Properties that the request leaves out come from the existing attachment, so that a request
        which only adds addresses need not repeat them.
        """
        request, known = self._request, self._known
        kept = _NOTHING if known is None else known
        self._held_before = await self._allocations.held(self.ident)
        return Attachment(
            container=request.container,
            ifname=request.ifname,
            ident=self.ident,
            bridge=request.bridge,
            host_ifname=kept.host_ifname or self._desired(()).host_ifname,
            network=request.network or kept.network,
            mac=kept.mac,
            hairpin=request.hairpin,
            multicast_route=request.multicast_route or kept.multicast_route,
            addresses=kept.addresses,
            routes=tuple(dict.fromkeys((*kept.routes, *request.routes))),
            netns="" if request.netns is None else request.netns.path,
            netns_id=None if request.netns is None else request.netns.ident,
            label=request.label or kept.label,
            memo=request.memo or kept.memo,
            made_at_s=time.time() if known is None else known.made_at_s,
            under_way=unrelated(self._held_before, self._before),
        )

    async def _obtain(self) -> None:
        """Allocate and claim the requested addresses, in their order.

        A detach of the same interface cancels the wait.
        """
        with self._waiting:
            for spec in self._request.addresses:
                if isinstance(spec, FixedAddress):
                    await self._claim(spec.address)
                else:
                    await self._allocate(spec)
        if self._waiting.cancelled_caught:
            raise RequestCancelledError("the container was detached meanwhile")
        self.obtained += self._request.fixed

    async def _claim(self, asked: Interface) -> None:
        allocator, ring_address = (
            self._allocations.allocator,
            self._allocations.mapping.ring_address(asked),
        )
        given = self._with_mapped(asked)
        there = () if self._known is None else self._known.addresses
        for each in given:
            check_length(each, (*there, *self.obtained))
        if allocator is not None and ring_address is not None:
            with _claiming(asked, ring_address):
                await allocator.claim(self.ident, ring_address, timeout_s=self._request.timeout_s)
        elif allocator is not None and (holder := self._holder_of(asked)):
            raise ClaimConflictError(f"address {asked} is already owned by {holder}")
        self.obtained += given

    async def _allocate(self, spec: FromSubnet) -> None:
        allocator, mapping = self._allocations.allocator, self._allocations.mapping
        if allocator is None:
            raise ConfigError(NO_IPAM)
        subnet = None
        if spec.subnet is not None:
            subnet = mapping.subnet(spec.subnet)
            mapping.check_family(spec.subnet)
            allocator.check_subnet(self.ident, subnet)
        name, timeout_s = self._request.label or self._request.container, self._request.timeout_s
        found = await allocator.allocate(
            self.ident, spec.pool or subnet, name=name, timeout_s=timeout_s
        )
        given = self._with_mapped(IPv4Interface((found.ip, (subnet or found.network).prefixlen)))
        # If the interface already has the mapped address, with a wider subnet, keep that prefix
        # length. The kernel allows only one length for an IPv6 address.
        there = {each.ip: each for each in (self._known or _NOTHING).addresses}
        self.obtained += [there.get(each.ip, each) if each.version == 6 else each for each in given]

    def _with_mapped(self, address: Interface) -> tuple[Interface, ...]:
        """Return the addresses of all families that the interface gets for one given address."""
        request, known = self._request, self._known
        if request.restores:
            return (address,)
        if known is not None and (known.network or request.network):
            # A runtime has made this attachment, so add no address of the other family. A runtime
            # learns the addresses only once, and network policy denies any other address.
            ring_address = ring_address_of(address)
            if present := tuple(
                each for each in known.addresses if ring_address_of(each) == ring_address
            ):
                if address.version == 6 and address not in present:
                    raise ConfigError(
                        f"address: {address} would be unknown to the runtime that has attached "
                        f"{request.ifname}; restart the container to give it an IPv6 address"
                    )
                return present if present[0].version == 6 else (address, *present)
        # The request may name both an address and its mapped address, each with its own prefix
        # length.
        fixed = (spec.address for spec in request.addresses if isinstance(spec, FixedAddress))
        chosen = {each.ip: each for each in fixed if each.version != address.version}
        mapping = self._allocations.mapping
        if chosen and address.network in (mapping.plan.custom.pair_of(address.ip) or ()):
            return (address,)  # in a custom subnet, the request names each family's address itself
        return tuple(chosen.get(each.ip, each) for each in mapping.addresses(address))

    def _desired(self, addresses: tuple[Interface, ...]) -> DesiredInterface:
        request = self._request
        return DesiredInterface(
            container=request.container,
            addresses=addresses,
            ifname=request.ifname,
            bridge=request.bridge,
            routes=request.routes,
            mtu=request.mtu,
            mac=request.mac,
            hairpin=request.hairpin,
            multicast_route=request.multicast_route,
            legacy_name=self._legacy_name,
            label=request.label,
            may_get_qdisc=request.may_get_qdisc,
        )

    def _surplus(self, record: Attachment) -> list[Interface]:
        """List the addresses of the earlier attachment that the new one does not have."""
        kept = ring_addresses_of((*record.addresses, *(record.under_way or ())))
        return [each for each in self._held_before if each.ip not in kept]

    async def _release_surplus(self, record: Attachment, surplus: list[Interface]) -> Attachment:
        """Release the surplus addresses and return the record.

        If that fails, the record stays unfinished. It is finished by the next attach or detach of
        this interface, or at the next start of the node.
        """
        done = False
        with logged("cannot release address"):
            for each in surplus:
                await self._allocations.release(record.ident, each)
            await self._locked.stage(record.finished())
            done = True
        return record.finished() if done else record

    async def _undo(self, begun: Attachment) -> None:
        attacher, request, pair = self._host.attacher, self._request, self._pair
        if pair is not None:
            with logged("cannot undo the failed attach"):
                if pair.created or request.netns is None:
                    await self._host.run(attacher.detach, request.container, request.ifname)
                else:
                    await self._host.run(
                        attacher.remove_addresses, request.netns, request.ifname, pair.added
                    )
        if self._before is not None and self._known is None:
            with logged("cannot restore the container's previous interface"):
                await self._host.run(self._restore_previous, self._before)
        held_before = ring_addresses_of(self._held_before)
        unreleased = [each for each in self.obtained if ring_address_of(each) not in held_before]
        for each in unreleased.copy():
            with logged("cannot release address"):
                await self._allocations.release(begun.ident, each)
                unreleased.remove(each)
        with logged("record of the attachment stays marked as unfinished"):
            try:
                await self._locked.roll_back(begun)
            except WriteError, anyio.get_cancelled_exc_class():  # a full or a hanging disk
                if not unreleased:  # otherwise the next start needs the record to release them
                    self._locked.roll_back_later(begun)
                elif self._before is None:  # it has no port, so it is released as an ended one
                    self._locked.publish(begun)
                raise

    def _restore_previous(self, before: Attachment) -> None:
        """Restore the interface of the earlier attachment, if its namespace still exists."""
        if find_link(self._host.netlink, before.host_ifname) is not None:
            return
        with contextlib.ExitStack() as held:
            try:
                netns = held.enter_context(self._host.files.netns(before.netns))
            except WeftError:
                return  # its container is gone; the record keeps the addresses for the next attach
            if netns.ident == before.netns_id:
                legacy = before.host_ifname == host_ifname(before.container, "", legacy=True)
                desired = replace(before.desired(), mac=before.mac or None, legacy_name=legacy)
                self._host.attacher.attach(netns, desired)


@contextlib.contextmanager
def _claiming(address: Interface, ring_address: IPv4Interface) -> Iterator[None]:
    """Add the requested ``address`` to the error if the claim of its ring address conflicts."""
    try:
        yield
    except ClaimConflictError as err:
        if address == ring_address:
            raise
        raise ClaimConflictError(f"{address.ip} is mapped from {ring_address.ip}: {err}") from err
