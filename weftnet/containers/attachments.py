"""The attach and detach operations of a node, which all front ends (CLI, CNI, Docker) use.

An *attachment* is one interface of a container on the overlay. It gets its addresses, its interface
and its record, or none of them:

    attach   write draft record and allocate addresses → create veth pair → store record
    detach   remove veth pair or addresses → release addresses → delete record

Both operations hold the container's lock (:mod:`weftnet.containers.registry`). If the node crashes
between two steps, its next start repairs the attachment (:mod:`weftnet.containers.recovery`). A
failed attach is undone before the error is reported. An attach that waits for an address does not
delay other containers, and a detach of the same interface cancels the wait.

The allocator holds addresses under a name, called *ident*. The ident of a container's first
interface is the container's id. The ident of each further interface is ``<id>:<interface>``.
With IPv6, each allocated IPv4 address has a *mapped address*, which is the network's IPv6 prefix
followed by the 32 bits of the IPv4 address.

Ref: docs/protocol/attachments.md#attaching-a-container, docs/protocol/cni.md#add, #del,
#stub-and-node.
"""

from __future__ import annotations

import bisect
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import anyio
import anyio.lowlevel
import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ClaimConflictError, NetlinkError, NftError, NotHeldError, WeftError
from weftnet.base.ip import Interface
from weftnet.containers.allocations import Allocations, OtherIpams
from weftnet.containers.attaching import Admitting, Attaching, AttachRequest
from weftnet.containers.delays import Delays
from weftnet.containers.duplicates import DuplicateAddresses
from weftnet.containers.host_access import HostAccess
from weftnet.containers.interfaces import Attacher, logged
from weftnet.containers.records import Attachment, AttachmentStore, Key, has_link, unrelated
from weftnet.containers.registry import AttachmentRegistry, LockedContainer
from weftnet.containers.verify import write_alias
from weftnet.contract.warnings import NodeWarning
from weftnet.host.address_spec import AddressSpec, FromSubnet
from weftnet.host.files import HostFiles
from weftnet.ipam.mapping import ring_address_of, ring_addresses_of
from weftnet.linux.interface_names import (
    DEFAULT_IFNAME,
    check_container_id,
    check_ifname,
    host_ifname,
)
from weftnet.linux.netns import Netns
from weftnet.options.common import DEFAULT_BRIDGE

if TYPE_CHECKING:
    from weftnet.ipam.service import IpamService
    from weftnet.networks.service import NetworkService

#: Upper bounds of the buckets for durations, in seconds. One more bucket has no upper bound.
BUCKETS_S: Final = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
#: Maximum wait for a requested MAC address, whose container may have ended a moment ago.
_MAC_WAIT_S: Final = 2.0
_MAC_POLL_S: Final = 0.1


class Durations(msgspec.Struct):
    """The durations of one kind of operation.

    ``counts`` has the number of successful operations in each bucket, without those in lower
    buckets. ``failures`` are counted separately.
    """

    counts: list[int] = msgspec.field(default_factory=lambda: [0] * (len(BUCKETS_S) + 1))
    sum_s: float = 0.0
    failures: int = 0

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Measure the operation in this context, and count it."""
        start = time.monotonic()
        try:
            yield
        except BaseException:
            self.failures += 1
            raise
        took_s = time.monotonic() - start
        self.counts[bisect.bisect_left(BUCKETS_S, took_s)] += 1
        self.sum_s += took_s


class AttachmentsView(msgspec.Struct, frozen=True):
    """The state of the attachment service at one moment.

    ``attached`` is the number of attachments, ``pending`` the number of attaches in progress.
    ``repairs`` counts how often the node has repaired a container's bridge port.
    """

    attached: int
    pending: int
    attach: Durations
    detach: Durations
    repairs: int = 0
    warnings: tuple[NodeWarning, ...] = ()


class Attachments:
    """The attach and detach operations of a node. They wait until the registry is open.

    ``addresses`` is None on a node without IPAM. With ``legacy_names`` host ends are named as Weave
    Net names them. Without ``macs`` the kernel chooses MAC addresses. ``require_rules`` raises
    NftError if the packet filter would not protect a container. Call all methods in the event
    loop's thread.
    """

    def __init__(
        self,
        store: AttachmentStore,
        attacher: Attacher,
        addresses: IpamService | None,
        other_ipams: OtherIpams,
        files: HostFiles | None = None,
        *,
        legacy_names: bool = False,
        require_rules: Callable[[], Awaitable[None]] = anyio.lowlevel.checkpoint_if_cancelled,
        admitting: Admitting = lambda _name, _port: contextlib.nullcontext(),
        announce_to_peers: Callable[[], Awaitable[None]] | None = None,
        bridge: str = DEFAULT_BRIDGE,
        networks: NetworkService | None = None,
    ) -> None:
        self.host = HostAccess(attacher, files or HostFiles())
        self.registry = AttachmentRegistry(store, self.host)
        self.allocations = Allocations(addresses, other_ipams)
        self.duplicates = DuplicateAddresses(self.registry, self.allocations, bridge, networks)
        waiting = tuple if addresses is None else addresses.waiting
        self.delays = Delays(store.disk, self.host.queue, waiting)
        self._legacy_names = legacy_names
        self._require_rules = require_rules
        self._admitting = admitting
        #: Awaited before an attach returns, so that other hosts learn the new addresses.
        self._announce_to_peers = announce_to_peers or anyio.lowlevel.checkpoint_if_cancelled
        self._running: dict[Key, Attaching] = {}
        self._attach_durations = Durations()
        self._detach_durations = Durations()

    async def attach(self, request: AttachRequest) -> Attachment:
        """Attach a container, or add what is missing to its attachment; return the record.

        The record is on disk when this returns. A container that has a new namespace gets a new
        interface. It keeps its addresses in those subnets that the request names again.

        Raises:
            ConfigError: the request is invalid, or asks for an address from a subnet (``net:``) on
                a node without IPAM, or the disk is full.
            AllocationError: an address cannot be allocated or claimed, or the MAC is in use.
            NftError: the packet filter cannot be applied.
            NetnsError, BridgeMissingError, InterfaceExistsError, NetlinkError: see
                :meth:`weftnet.containers.interfaces.Attacher.attach`.
        """
        key = (request.container, request.ifname)
        with self._attach_durations.timed():
            request.check()
            async with self.registry.lock(request.container) as locked:
                if request.mac:
                    await self._await_mac(key, request.mac.lower(), request.bridge)
                is_new = locked.get(request.ifname) is None
                attaching = self._running[key] = Attaching(
                    locked,
                    self.host,
                    self.allocations,
                    request,
                    request.ident or self.ident_for(*key),
                    # If the runtime moves the interface itself, the host end is found again by its
                    # name, which must then contain the beginning of the ID.
                    legacy_name=self._legacy_names or request.netns is None,
                    holder_of=partial(self._holder_of, key),
                    admitting=self._admitting,
                )
                try:
                    await self._require_rules()
                    record = await attaching.run()
                finally:
                    del self._running[key]
                with anyio.CancelScope(shield=True):
                    try:
                        await self._require_rules()  # now including the new port's rules
                    except NftError:
                        if is_new:
                            await Detaching(locked, self.host, self.allocations).remove(record)
                        raise
                    await self._announce_to_peers()
                return record

    async def _await_mac(self, key: Key, mac: str, bridge: str) -> None:
        """Raise ClaimConflictError unless a MAC address is free, or becomes free soon."""

        def holder() -> str:
            if any(each.mac == mac for each in self._running.values()):
                return "a container that is starting on this host"
            return self.duplicates.holder_of_mac(key, mac, bridge)

        deadline = time.monotonic() + _MAC_WAIT_S
        while found := holder():
            if time.monotonic() >= deadline:
                raise ClaimConflictError(
                    f"MAC address {mac} is in use by {found}; all networks share one Ethernet "
                    "segment, so give another MAC address, or stop that container"
                )
            await anyio.sleep(_MAC_POLL_S)

    @property
    def attaching(self) -> set[str]:
        """The idents of the attaches in progress."""
        return {each.ident for each in self._running.values()}

    async def detach(
        self,
        container: str,
        ifname: str = DEFAULT_IFNAME,
        specs: Sequence[AddressSpec] = (),
        *,
        everything: bool = False,
        netns: Netns | None = None,
    ) -> list[Interface]:
        """Remove addresses from a container's interface, and return them.

        An address is removed together with its mapped address. The interface is removed together
        with its last address. Without ``specs``, the addresses in the default subnet are removed.
        All addresses are removed if ``everything`` is true, or if there are no ``specs`` and the
        node has no IPAM.

        ``netns`` is needed only if addresses remain and the namespace in the record cannot be
        opened. The caller closes it. A detach never waits for other peers.

        Raises:
            ConfigError: a name is not valid, or the disk is full.
            NetlinkError, NetnsGoneError: the kernel refused, or the namespace cannot be entered.
        """
        check_container_id(container)
        check_ifname(ifname)
        if (attaching := self._running.get((container, ifname))) is not None:
            attaching.cancel_wait()
        with self._detach_durations.timed():
            async with contextlib.AsyncExitStack() as held:
                locked = await held.enter_async_context(self.registry.lock(container))
                if locked.get(ifname) is None and (link := self._adopted_as(container, ifname)):
                    locked = await held.enter_async_context(self.registry.lock(link))
                detaching = Detaching(locked, self.host, self.allocations, netns)
                with anyio.CancelScope(shield=True):
                    if (record := locked.get(ifname)) is not None:
                        return await detaching.run(record, specs, everything=everything)
                    if everything:
                        await detaching.remove_unrecorded(ifname)
        return []

    async def rename(self, record: Attachment, renamed: Attachment) -> None:
        """Replace the record of an attachment that was made before its container was known.

        Nothing happens if the attachment is gone. If an earlier attachment has the new key, that
        attachment is detached.

        Raises:
            WeftError: the kernel refused, or the disk is full.
        """
        async with contextlib.AsyncExitStack() as held:
            new = old = await held.enter_async_context(self.registry.lock(record.container))
            if renamed.container != record.container:
                new = await held.enter_async_context(self.registry.lock(renamed.container))
            if old.get(record.ifname) != record:
                return
            with anyio.CancelScope(shield=True):
                if renamed.key != record.key and (stale := new.get(renamed.ifname)) is not None:
                    await Detaching(new, self.host, self.allocations).remove(stale)
                await new.put(renamed)
                await self.host.run(write_alias, self.host.netlink, renamed)
                if renamed.key != record.key:
                    await old.forget(record)

    def ident_for(self, container: str, ifname: str) -> str:
        """Return the ident under which an interface has its addresses, or would get them."""
        if (record := self.registry.get(container, ifname)) is not None:
            return record.ident
        taken = (
            container in self.allocations.other_ipams.idents
            or self.registry.has_ident(container)
            or any(each.ident == container for each in self._running.values())
        )
        return f"{container}:{ifname}" if taken else container

    def view(self) -> AttachmentsView:
        """Return the current counts of attachments and operations, for metrics."""
        return AttachmentsView(
            len(self.registry.records),
            len(self._running),
            self._attach_durations,
            self._detach_durations,
        )

    def _holder_of(self, key: Key, address: Interface) -> str:
        """Return the ident of another attachment that has or is getting an address; else ""."""
        others = [
            *(
                (record.key, record.ident, record.addresses)
                for record in self.registry.by_ip.find(address.ip)
            ),
            *((other, attach.ident, attach.obtained) for other, attach in self._running.items()),
        ]
        for other, ident, addresses in others:
            if other != key and any(each.ip == address.ip for each in addresses):
                return ident
        return ""

    def _adopted_as(self, container: str, ifname: str) -> str:
        """Return the host end's name if it serves as the ID of a container of Weave Net; else "".

        The node uses that name if it has adopted the container without learning the real ID.
        """
        link = host_ifname(container, ifname, legacy=True)
        record = self.registry.get(link, ifname)
        return link if record is not None and record.host_ifname == link else ""


class Detaching:
    """One detach from a locked container.

    ``netns`` is the container's namespace, if the caller has it open. Shield the methods from
    cancellation: they are quick, and a partial detach would remain until the node's next start.
    They raise WeftError if the kernel, the allocator or the disk fails.
    """

    def __init__(
        self,
        locked: LockedContainer,
        host: HostAccess,
        allocations: Allocations,
        netns: Netns | None = None,
    ) -> None:
        self._locked = locked
        self._host = host
        self._allocations = allocations
        self._netns = netns

    async def run(
        self, record: Attachment, specs: Sequence[AddressSpec], *, everything: bool
    ) -> list[Interface]:
        """Remove and return the selected addresses. Remove the interface if none remains."""
        if everything or (not specs and self._allocations.allocator is None):
            gone = list(record.addresses)
        else:
            selected, matches = specs or (FromSubnet(None),), self._allocations.matches
            gone = [
                each for each in record.addresses if any(matches(each, spec) for spec in selected)
            ]
        if len(gone) == len(record.addresses):
            await self.remove(record)
        elif gone:
            await self._reduce(record, gone)
        return gone

    async def remove(self, record: Attachment) -> None:
        """Remove an attachment: its interface, its addresses and its record."""
        # Remove the interface first. Otherwise two containers could use its addresses at once.
        async with self._host.queue.slot(time.monotonic()):
            await self._host.run(self._remove_interface, record)
        await self._allocations.release_all(record)
        await self._locked.forget(record)

    async def remove_unrecorded(self, ifname: str) -> None:
        """Remove an interface without a record: Weave Net created it, or its record was lost."""
        container, allocator = self._locked.container, self._allocations.allocator
        await self._host.run(self._host.attacher.detach, container, ifname, netns=self._netns)
        if not self._locked.is_attached and allocator is not None:
            with contextlib.suppress(NotHeldError):
                await allocator.delete(container)

    def _remove_interface(self, record: Attachment) -> None:
        """Remove the interface, which may have gone with its container already."""
        attacher, netns = self._host.attacher, self._netns
        if attacher.detach(
            record.container,
            record.ifname,
            netns=netns,
            host_name=record.host_ifname,
            mac=record.mac,
        ):
            return
        with contextlib.ExitStack() as held:
            if netns is None:
                try:
                    netns = held.enter_context(self._host.files.netns(record.netns))
                except WeftError:
                    return  # the namespace has gone with its container, and the interface too
            if record.mac and netns.ident == record.netns_id:
                attacher.detach_inside(netns, record.ifname, record.mac)

    async def _reduce(self, record: Attachment, gone: list[Interface]) -> None:
        kept = tuple(each for each in record.addresses if each not in gone)
        held = await self._allocations.held(record.ident)
        await self._locked.stage(replace(record, under_way=unrelated(held, record)))
        try:
            await self._host.run(self._remove_addresses, record, gone)
            # An interface may have the same address with two prefix lengths. Release the address
            # only when neither is kept.
            used = ring_addresses_of(kept)
            self._allocations.remember(record)
            for each in gone:
                if ring_address_of(each) not in used:
                    await self._allocations.release(record.ident, each)
        except WeftError:
            with logged("record of the attachment stays marked as unfinished"):
                await self._locked.roll_back(record)
            raise
        await self._locked.put(replace(record, addresses=kept))

    def _remove_addresses(self, record: Attachment, gone: list[Interface]) -> None:
        if not has_link(record):
            return  # the container is stopped
        if self._netns is not None:
            self._host.attacher.remove_addresses(self._netns, record.ifname, gone)
            return
        with self._host.files.netns(record.netns) as found:
            if found.ident != record.netns_id:
                raise NetlinkError(
                    "enter", record.netns, "it is not the container's namespace any more"
                )
            self._host.attacher.remove_addresses(found, record.ifname, gone)
