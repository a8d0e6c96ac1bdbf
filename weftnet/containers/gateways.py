"""Gateway addresses on bridges other than the node's own, restored while containers need them.

The kernel shows which addresses are gateways, by a mark (:mod:`weftnet.host.gateways`). If such an
address disappears, because its bridge was recreated or its addresses were flushed, it is restored:
containers send their packets to it. The state file keeps the list while the node does not run.

:func:`is_gateway` reports for any bridge whether containers use one of its addresses as gateway.

Source of truth: docs/protocol/cni.md#gateway.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable
from ipaddress import IPv4Address, IPv4Network, ip_address, ip_interface
from typing import Final

from weftnet.base.errors import AllocationError, ConfigError, NetlinkError, WeftError
from weftnet.base.ip import Address, Family, Interface
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.containers.attachments import Attachments
from weftnet.containers.host_access import HostAccess
from weftnet.containers.records import Attachment, has_link
from weftnet.containers.registry import AttachmentRegistry
from weftnet.host.files import HostFiles
from weftnet.host.gateways import add_gateway, list_gateways
from weftnet.ipam.addresses import Addresses, expose_ident
from weftnet.ipam.mapping import AddressMapping
from weftnet.linux import link_requests as req
from weftnet.linux.devices import index_of
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.state.store import SET_SETTING, StateStore

log = logging.getLogger(__name__)

#: Names of the settings that have ``<bridge>=<address>`` for each gateway, separated by spaces.
#: Earlier releases read only the first, and only IPv4 in it.
_SETTINGS: Final = {Family.IPV4: "gateways", Family.IPV6: "gateways6"}
_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")

Gateway = tuple[str, Interface]


class GatewayKeeper:
    """The task that restores gateway addresses.

    It skips the node's bridge ``own``, whose addresses the host service reconciles.
    ``on_restored`` is called after a gateway was restored, since it may need rules in the packet
    filter, too.
    """

    def __init__(
        self,
        registry: AttachmentRegistry,
        host: HostAccess,
        allocator: Addresses | None,
        state: StateStore,
        own: str,
        on_restored: Callable[[], None],
    ) -> None:
        self._registry = registry
        self._host = host
        self._allocator = allocator
        self._state = state
        self._own = own
        self._on_restored = on_restored
        self._known: set[Gateway] = set()
        self._stored: set[Gateway] = set()
        #: Bridge and IP version of the containers' addresses at the last check.
        self._served: set[tuple[str, int]] = set()
        self._trigger = Trigger()

    def request_check(self) -> None:
        """Request a check, because links or addresses of the host have changed."""
        self._trigger.set()

    async def run(self) -> None:
        """Check the gateways at the start and after each change, until cancelled."""
        await self._load()
        while True:
            try:
                await self.check()
            except (NetlinkError, ConfigError, AllocationError) as err:
                log.warning("cannot check the gateway addresses of bridges", extra=kv(err=err))
            await self._trigger.wait()

    async def _load(self) -> None:
        """Load the gateways that earlier runs of the node knew."""
        for setting in _SETTINGS.values():
            stored = await self._host.run(self._state.setting, setting)
            for word in (stored or "").split():
                bridge, _, address = word.partition("=")
                self._stored.add((bridge, ip_interface(address)))
        self._known |= self._stored

    async def _add_allocated(self) -> None:
        """Add the allocated gateways of each bridge, once it has containers of their family.

        Earlier releases stored them only in the allocator, and a new one may be gone before the
        first check has seen it.
        """
        records = (one for one in self._registry.records if one.bridge != self._own)
        before = self._served
        self._served = {(one.bridge, each.version) for one in records for each in one.addresses}
        if self._allocator is None:
            return
        mapping = AddressMapping.of(self._allocator)
        for bridge, version in self._served - before:
            held = await self._allocator.lookup(expose_ident(bridge), _EVERYWHERE)
            given = (each for one in held for each in mapping.addresses(one))
            self._known |= {(bridge, each) for each in given if each.version == version}

    async def check(self) -> None:
        """Restore the missing gateways of every existing bridge that has containers.

        Raises:
            NetlinkError: the kernel refused.
            ConfigError: the list of gateways cannot be written to the disk.
        """
        await self._add_allocated()
        bridges = self._bridges()
        if not bridges and not self._known:
            return
        given, missing = await self._host.run(_compare, self._known, bridges)
        for bridge, address in missing:
            log.warning(
                "missing gateway address restored", extra=kv(bridge=bridge, addr=str(address))
            )
        if missing:
            self._on_restored()
        self._known = {each for each in (*given, *self._known) if each[0] in bridges}
        if self._known != self._stored:
            await self._host.run(self._store, self._known)
            self._stored = set(self._known)

    def _bridges(self) -> set[str]:
        return {record.bridge for record in self._registry.records} - {self._own}

    def _store(self, gateways: set[Gateway]) -> None:
        with self._state.change() as connection:
            for family, setting in _SETTINGS.items():
                words = (f"{name}={one}" for name, one in gateways if Family.of(one) is family)
                connection.execute(SET_SETTING, (setting, " ".join(sorted(words))))


def _compare(known: set[Gateway], bridges: set[str]) -> tuple[list[Gateway], list[Gateway]]:
    """Restore missing gateways; return those that were present and those that were restored."""
    with RouteSocket() as host:
        given = list_gateways(host)
        missing = [
            (bridge, address)
            for bridge, address in known - set(given)
            if bridge in bridges and index_of(bridge) and add_gateway(host, bridge, address)
        ]
        return given, missing


async def is_gateway(attachments: Attachments, bridge: str, number: IPv4Address) -> bool:
    """Return whether a container on ``bridge`` has a route through ``number``, in either family.

    Both the records and the containers' own routes count, because a route that was added by hand
    inside a container is in no record. A container whose routes cannot be read counts as one that
    has such a route.
    """
    plan = attachments.allocations.mapping.plan
    addresses: set[Address] = {number} if plan.prefix is None else {number, plan.mapped(number)}
    near = [
        record
        for record in attachments.registry.records
        if record.bridge == bridge
        and any(one in each.network for each in record.addresses for one in addresses)
    ]
    if any(route.gateway in addresses for record in near for route in record.routes):
        return True
    return await attachments.host.run(
        lambda: any(
            _sends_to(attachments.host.files, one, addresses) for one in near if has_link(one)
        )
    )


def _sends_to(files: HostFiles, record: Attachment, addresses: set[Address]) -> bool:
    def gateways() -> set[Address]:
        with RouteSocket() as inside:
            link = find_link(inside, record.ifname)
            if link is None:
                return set()
            requests = [req.list_routes(link.index, each.version) for each in addresses]
            found = [each for one in requests for each in inside.one(one, errno.EAFNOSUPPORT).found]
            return {ip_address(via) for each in found if (via := each.get_attr("RTA_GATEWAY"))}

    try:
        with files.netns(record.netns) as netns:
            return netns.ident == record.netns_id and not addresses.isdisjoint(netns.run(gateways))
    except WeftError:
        return True
