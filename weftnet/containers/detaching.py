"""The steps of a detach: remove the veth pair or addresses, release them, update the record."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from msgspec.structs import replace

from weftnet.base.errors import NetlinkError, NotHeldError, WeftError
from weftnet.base.ip import Interface
from weftnet.containers.allocations import Allocations
from weftnet.containers.host_access import HostAccess
from weftnet.containers.interfaces import logged
from weftnet.containers.records import Attachment, has_link, unrelated
from weftnet.containers.registry import LockedContainer
from weftnet.host.address_spec import AddressSpec, FromSubnet
from weftnet.ipam.mapping import number_of, numbers_of
from weftnet.linux.netns import Netns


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
        """Remove the selected addresses, and the interface with its last one; return them."""
        if everything or (not specs and self._allocations.allocator is None):
            gone = list(record.addresses)
        else:
            selected, matches = specs or (FromSubnet(None),), self._allocations.matches
            gone = [one for one in record.addresses if any(matches(one, spec) for spec in selected)]
        if len(gone) == len(record.addresses):
            await self.remove(record)
        elif gone:
            await self._reduce(record, gone)
        return gone

    async def remove(self, record: Attachment) -> None:
        """Remove an attachment: its interface, its addresses and its record."""
        # the interface goes first, or its addresses could be in use by two containers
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
            used = numbers_of(kept)  # an interface may have one address in nested subnets
            for each in gone:
                if number_of(each) not in used:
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
