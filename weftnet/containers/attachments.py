"""The service that attaches containers to this node and detaches them.

An attachment gets its addresses, its interface and its record, or none of them. For each interface
of a container, these steps follow one another:

    attach   record "under way" → addresses → pair (worker thread) → record → answer
    detach   pair or addresses taken away → addresses released → record deleted → answer

After a crash between two steps the next start repairs the attachment (:mod:`containers.recovery`).
A failed attachment is undone before the error is reported. An attachment that waits for an address
does not delay other containers, and a detach of the same interface ends the wait. A few containers
are worked on at the same time.

The addresses of a container's first interface are allocated under the container's id, those of
further interfaces under ``<id>:<interface>``.

Source of truth: docs/protocol/node.md#attaching-a-container, docs/protocol/cni.md#add, #del,
#stub-and-node.
"""

from __future__ import annotations

import bisect
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from ipaddress import IPv4Interface, IPv4Network
from typing import Final, Protocol, TypeVar

import anyio
import anyio.to_thread
import msgspec
from msgspec.structs import replace

from weftnet.base.errors import (
    ConfigError,
    NetlinkError,
    NotHeldError,
    WeftError,
)
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.warnings import NodeWarning
from weftnet.containers.attaching import NO_IPAM, Attaching, AttachRequest
from weftnet.containers.interfaces import Attacher, logged
from weftnet.containers.records import Attachment, AttachmentStore, Key, besides
from weftnet.containers.repairs import Repairs
from weftnet.host.address_spec import AddressSpec, FixedAddress, FromSubnet
from weftnet.host.files import HostFiles
from weftnet.host.firewall.ports import Port, Ports
from weftnet.ipam.addresses import Addresses
from weftnet.linux.interface_names import (
    DEFAULT_IFNAME,
    check_container_id,
    check_ifname,
    host_ifname,
)
from weftnet.linux.link_requests import Interface
from weftnet.linux.netns import Netns

T = TypeVar("T")

CONCURRENCY: Final = 8
#: Upper bounds of the buckets for durations, in seconds. One more bucket has no upper bound.
BUCKETS_S: Final = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")


class OtherIpams(Protocol):
    """The addresses that containers have from other IPAMs, or by other plugins.

    Methods that are not async block.
    """

    @property
    def idents(self) -> Collection[str]:
        """The idents under which the node's allocator holds addresses for other plugins."""

    def serve(self, record: Attachment) -> bool:
        """Tell whether an attachment has its addresses from another IPAM."""

    def release(self, gone: Iterable[Attachment]) -> set[Key]:
        """Release the addresses of these attachments; return the keys of those that failed."""

    def release_lent(self) -> None:
        """Release addresses that ``weft-host-local`` gave to other plugins before this boot."""

    def rebooted(self) -> bool:
        """Tell whether the host was rebooted since the last call of :meth:`remember_boot`."""

    def remember_boot(self) -> None:
        """Store the current boot's identifier, once all addresses of earlier boots are released."""

    async def release_recorded(self, addresses: Addresses) -> None:
        """Release addresses that the node's own allocator gave to other plugins' containers."""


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

    ``attached`` is the number of attachments, ``pending`` the number of those that are being made
    or extended. ``repairs`` counts the repairs of ports so far.
    """

    attached: int
    pending: int
    attach: Durations
    detach: Durations
    repairs: int = 0
    warnings: tuple[NodeWarning, ...] = ()


class Attachments:
    """The attachments of a node. Requests wait until :meth:`begin`.

    ``addresses`` is None on a node that does not allocate addresses. ``files`` finds the host's
    files, such as network namespaces. All methods must be called in the event loop's thread.
    """

    def __init__(
        self,
        store: AttachmentStore,
        attacher: Attacher,
        addresses: Addresses | None,
        other_ipams: OtherIpams,
        files: HostFiles | None = None,
        *,
        legacy_names: bool = False,
    ) -> None:
        self.store = store
        self.attacher = attacher
        self.addresses = addresses
        self.other_ipams = other_ipams
        self.files = files or HostFiles()
        self.legacy_names = legacy_names
        self.repairs = Repairs()
        #: Attachments that are being made or extended, by key.
        self.pending: dict[Key, Attachment] = {}
        #: Cancel scopes of the attachments that wait for addresses, by key.
        self.waiting: dict[Key, anyio.CancelScope] = {}
        self._records: dict[Key, Attachment] = {}
        self._begun = anyio.Event()
        self._attaching = Durations()
        self._detaching = Durations()
        self._watchers: list[Callable[[Ports], None]] = []
        self._locks = KeyedLocks()
        self._limiter = anyio.CapacityLimiter(CONCURRENCY)

    def begin(self, records: Iterable[Attachment]) -> None:
        """Start to serve requests, with the attachments that exist already."""
        self._records = {record.key: record for record in records}
        self._begun.set()
        self._tell()

    # --- what there is ---------------------------------------------------------------------------

    @property
    def records(self) -> list[Attachment]:
        """The records of all attachments, in the order in which these were made."""
        return list(self._records.values())

    def get(self, container: str, ifname: str) -> Attachment | None:
        """Return the record of one attachment, None if there is none."""
        return self._records.get((container, ifname))

    def has_ident(self, ident: str) -> bool:
        """Tell whether an attachment has its addresses under this ident."""
        return any(record.ident == ident for record in self._records.values())

    def macs(self, bridge: str) -> list[bytes]:
        """Return the MAC addresses of all containers on a bridge."""
        return [
            bytes.fromhex(record.mac.replace(":", ""))
            for record in self._records.values()
            if record.mac and record.bridge == bridge
        ]

    def view(self) -> AttachmentsView:
        """Return the present numbers of attachments and operations, for metrics."""
        return AttachmentsView(
            len(self._records),
            len(self.pending),
            self._attaching,
            self._detaching,
            self.repairs.count,
            self.repairs.warnings(time.monotonic()),
        )

    def ports(self) -> dict[str, Port]:
        """Return the MAC and IPv4 addresses of all containers, by the names of their host ends."""
        return {
            record.host_ifname: Port(
                record.mac,
                tuple(each for each in record.addresses if isinstance(each, IPv4Interface)),
            )
            for record in self._records.values()
        }

    def watch(self, watcher: Callable[[Ports], None]) -> None:
        """Call ``watcher`` with the host ends of all containers, now and after each change."""
        self._watchers.append(watcher)
        if self._begun.is_set():
            watcher(self.ports())

    def _tell(self) -> None:
        ports = self.ports()
        for watcher in self._watchers:
            watcher(ports)

    def _set(self, key: Key, record: Attachment | None) -> None:
        """Replace the record of an attachment, None for one that is gone, and tell the watchers."""
        if record is None:
            del self._records[key]
        else:
            self._records[key] = record
        self._tell()

    # --- what all steps need ---------------------------------------------------------------------

    async def in_thread(self, function: Callable[[], T]) -> T:
        """Run a blocking function in a worker thread; cancellation waits for its end.

        At most :data:`CONCURRENCY` such functions run at the same time.
        """
        return await anyio.to_thread.run_sync(function, limiter=self._limiter)

    @contextlib.asynccontextmanager
    async def alone_with(self, container: str) -> AsyncIterator[None]:
        """Hold the lock of a container, so that no other task changes its attachments."""
        await self._begun.wait()
        async with self._locks.hold(container):
            yield

    def busy(self, container: str) -> bool:
        """Tell whether a task works on this container or waits for its lock."""
        return self._locks.is_held(container)

    def new_ident(self, container: str, ifname: str) -> str:
        """Choose the ident for the addresses of a container's new interface."""
        taken = (
            container in self.other_ipams.idents
            or self.has_ident(container)
            or any(record.ident == container for record in self.pending.values())
        )
        return f"{container}:{ifname}" if taken else container

    async def held(self, ident: str) -> tuple[Interface, ...]:
        """Return all addresses that are held under an ident, also those outside of the range."""
        if self.addresses is None:
            return ()
        return tuple(await self.addresses.lookup(ident, _EVERYWHERE))

    async def release(self, ident: str, address: Interface) -> None:
        """Release an address; do nothing if it is not held."""
        if self.addresses is not None and isinstance(address, IPv4Interface):
            with contextlib.suppress(NotHeldError):
                await self.addresses.free(ident, address.ip)

    # --- attach ----------------------------------------------------------------------------------

    async def attach(self, request: AttachRequest) -> Attachment:
        """Attach a container, or add what is missing to its attachment; return the record.

        The record is on the disk when this returns.

        Raises:
            ConfigError: the request is wrong, or asks for ``net:`` on a node that does not allocate
                addresses, or the disk is full.
            AllocationError: an address cannot be allocated or claimed.
            NetnsError, BridgeMissingError, InterfaceExistsError, NetlinkError: see
                :meth:`containers.interfaces.Attacher.attach`.
        """
        with self._attaching.timed():
            request.check()
            async with self.alone_with(request.container):
                record = await Attaching(self, request).run()
                self._set(record.key, record)
                return record

    def requested(self, record: Attachment, specs: Iterable[AddressSpec]) -> list[Interface]:
        """Return those addresses of an attachment that ``specs`` ask for, in their order."""
        found = [each for spec in specs for each in record.addresses if self._matches(each, spec)]
        return list(dict.fromkeys(found))

    # --- detach ----------------------------------------------------------------------------------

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

        The interface goes with its last address. Without ``specs`` the addresses in the default
        subnet are removed. All addresses are removed if ``everything`` is true, or if there are no
        ``specs`` and the node does not allocate addresses. ``netns``, which the caller keeps, is
        needed only if addresses remain and the namespace in the record cannot be opened. This never
        waits for other peers.

        Raises:
            ConfigError: a name is not valid, or the disk is full.
            NetlinkError, NetnsGoneError: the kernel refused, or the namespace cannot be entered.
        """
        check_container_id(container)
        check_ifname(ifname)
        if (waiting := self.waiting.get((container, ifname))) is not None:
            waiting.cancel()
        gone: list[Interface] = []
        with self._detaching.timed():
            async with self.alone_with(container):
                record = self.get(container, ifname) or self._foreign(container, ifname)
                # not cancelled with the client's request: this is quick, and a half-done detach
                # would remain until the next start
                with anyio.CancelScope(shield=True):
                    if record is not None:
                        gone = self._matching(record, specs, everything)
                        if len(gone) == len(record.addresses):
                            await self._remove(record, netns)
                        elif gone:
                            await self._reduce(record, gone, netns)
                    elif everything:
                        await self._remove_unknown(container, ifname, netns)
        return gone

    def _foreign(self, container: str, ifname: str) -> Attachment | None:
        """Find the record of an attachment that Weave Net made for this container."""
        found = self.get(host_ifname(container, ifname, legacy=True), ifname)
        return found if found is not None and found.container == found.host_ifname else None

    def _matching(
        self, record: Attachment, specs: Sequence[AddressSpec], everything: bool
    ) -> list[Interface]:
        if everything or (not specs and self.addresses is None):
            return list(record.addresses)
        wanted = specs or (FromSubnet(None),)
        return [
            each for each in record.addresses if any(self._matches(each, one) for one in wanted)
        ]

    def _matches(self, address: Interface, spec: AddressSpec) -> bool:
        if isinstance(spec, FixedAddress):
            return address == spec.address
        if spec.subnet is not None:
            return address.network == spec.subnet
        if self.addresses is None:
            raise ConfigError(NO_IPAM)
        return address.network == self.addresses.default_subnet

    async def rewrite(self, record: Attachment) -> None:
        """Store a changed record; the caller must hold the container's lock.

        Raises:
            ConfigError: the disk cannot be written.
        """
        await self.in_thread(partial(self.store.put, record))
        self._set(record.key, record)

    async def forget(self, record: Attachment) -> None:
        """Release the addresses of a container that has ended, and delete its record.

        The caller must hold the container's lock (:meth:`alone_with`).

        Raises:
            WeftError: an address cannot be released, or the disk cannot be written.
        """
        with anyio.CancelScope(shield=True):
            await self._remove(record, None)

    async def _remove_unknown(self, container: str, ifname: str, netns: Netns | None) -> None:
        """Remove an interface without a record: Weave Net made it, or its record was lost."""
        await self.in_thread(partial(self.attacher.detach, container, ifname, netns=netns))
        others = any(record.container == container for record in self._records.values())
        if not others and self.addresses is not None:
            with contextlib.suppress(NotHeldError):
                await self.addresses.delete(container)

    async def _remove(self, record: Attachment, netns: Netns | None) -> None:
        # the interface goes first: if it stayed, its addresses would be given to other containers
        await self.in_thread(partial(self._remove_interface, record, netns))
        ours = record.addresses
        if record.under_way is not None:  # an earlier change could not release all of its addresses
            besides = {each.ip for each in record.under_way}
            held = await self.held(record.ident)
            ours = (*ours, *(each for each in held if each.ip not in besides))
        for each in dict.fromkeys(ours):
            await self.release(record.ident, each)
        await self.in_thread(partial(self.store.delete, record))
        self._set(record.key, None)

    def _remove_interface(self, record: Attachment, netns: Netns | None) -> None:
        """Remove the interface, which may have gone with its container already."""
        if self.attacher.detach(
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
                    netns = held.enter_context(self.files.netns(record.netns))
                except WeftError:
                    return  # the namespace has gone with its container, and the interface too
            if record.mac and netns.ident == record.netns_id:
                self.attacher.detach_inside(netns, record.ifname, record.mac)

    async def _reduce(self, record: Attachment, gone: list[Interface], netns: Netns | None) -> None:
        kept = tuple(each for each in record.addresses if each not in gone)
        under_way = replace(record, under_way=besides(await self.held(record.ident), record))
        await self.in_thread(partial(self.store.put, under_way))
        try:
            await self.in_thread(partial(self._take_off, record, gone, netns))
            used = {each.ip for each in kept}  # an interface may have one address in nested subnets
            for each in gone:
                if each.ip not in used:
                    await self.release(record.ident, each)
        except WeftError:
            with logged("record of the attachment stays marked as unfinished"):
                await self.in_thread(partial(self.store.put, record))
            raise
        reduced = replace(record, addresses=kept)
        await self.in_thread(partial(self.store.put, reduced))
        self._set(record.key, reduced)

    def _take_off(self, record: Attachment, gone: list[Interface], netns: Netns | None) -> None:
        if netns is not None:
            self.attacher.remove_addresses(netns, record.ifname, gone)
            return
        with self.files.netns(record.netns) as found:
            if found.ident != record.netns_id:
                raise NetlinkError(
                    "enter", record.netns, "it is not the container's namespace any more"
                )
            self.attacher.remove_addresses(found, record.ifname, gone)
