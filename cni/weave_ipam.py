"""This module offers Weave's own IPAM as the CNI plugin ``weave-ipam``.

A runtime or another plugin calls it. IPAM allocates addresses to an *ident*, which is the name of
their owner. The ident of a container's first interface is the container's id, as in Weave Net. The
ident of each further interface is ``<id>:<interface>``.

Ref: docs/protocol/cni.md#weaves-ipam, #add, #del.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from ipaddress import IPv4Network, ip_interface
from typing import Final

import anyio

from weftnet.base.errors import ClaimConflictError, CniError, NotHeldError
from weftnet.base.ip import Interface
from weftnet.base.log import kv
from weftnet.cni.codes import CniCode, invalid
from weftnet.cni.config import (
    WeaveIpamConfig,
    allocation_timeout,
    gateways_of,
    parse_static,
    parse_weave_ipam,
    routes_of,
    subnet_of,
    valid_attachments,
)
from weftnet.cni.ipams import AddressClaims
from weftnet.cni.plugin import Call, Plugin
from weftnet.cni.records import IpamRecord, IpamRecords, record_key
from weftnet.cni.result import Ip, Result
from weftnet.ipam.mapping import ring_addresses_of
from weftnet.ipam.service import IpamService, mapping_of

#: The time limit for releasing the addresses of an ADD that failed.
_RELEASE_TIMEOUT_S: Final = 10
_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")

log = logging.getLogger(__name__)


class WeaveIpam:
    """The plugin ``weave-ipam``.

    ``is_attached`` returns whether an attachment of weave-net has addresses under an ident.
    """

    def __init__(
        self,
        addresses: IpamService,
        records: IpamRecords,
        is_attached: Callable[[str], bool],
    ) -> None:
        self._addresses = addresses
        self._mapping = mapping_of(addresses)
        self._records = records
        self._is_attached = is_attached

    async def add(self, call: Call) -> Result:
        """Return the addresses of the interface; allocate them if it has none yet."""
        config = parse_weave_ipam(call.base, call.environment.args)
        ident = self._ident(call.container_id, call.ifname)
        known = self._records.get(record_key(call.container_id, call.ifname))
        try:
            given = await self._obtain(ident, config)
            if known is not None and not any(":" in each for each in known.addresses):
                # A repeated ADD adds no IPv6 address: the runtime would not learn of it.
                given = [one for one in given if one.version == 4] or given
            self._record(call, ident, given)
        except BaseException:
            if known is None:
                with anyio.move_on_after(_RELEASE_TIMEOUT_S, shield=True):
                    await self._delete_ident(ident)
            raise
        gateways = gateways_of(config, self._mapping)
        return Result(
            ips=tuple(Ip(address, gateways.get(address.version)) for address in given),
            routes=routes_of(config, self._mapping) or (),
        )

    async def add_delegated(self, call: Call, ipam: Plugin) -> Result:
        """Let another IPAM allocate the addresses; claim and record those in the node's own range.

        Raises:
            CniError, WeftError: as :meth:`weftnet.cni.ipams.AddressClaims.obtain`; the addresses
                have been released.
        """
        ident = self._ident(call.container_id, call.ifname)
        claims = AddressClaims(self._addresses, ident)
        given = await claims.obtain(call, ipam)
        try:
            if claims.made:
                self._record(call, ident, claims.made)
        except BaseException:
            await claims.release(call, ipam)
            raise
        return given

    async def release_delegated(self, call: Call) -> None:
        """Release the claims of :meth:`add_delegated`, if any, by calling :meth:`release`."""
        if self._records.get(record_key(call.container_id, call.ifname)) is not None:
            await self.release(call.container_id, call.ifname)

    def _ident(self, container: str, ifname: str) -> str:
        known = self._records.get(record_key(container, ifname))
        if known is not None:
            return known.ident
        used = self._is_ident_taken(container)
        return f"{container}:{ifname}" if used else container

    def _is_ident_taken(self, container: str) -> bool:
        return self._is_attached(container) or container in self._records.idents

    async def _obtain(self, ident: str, config: WeaveIpamConfig) -> list[Interface]:
        mapping = self._mapping
        wanted = parse_static(config, mapping)
        for address in wanted:
            if (ring_address := mapping.ring_address(address)) is not None:
                await self._addresses.claim(ident, ring_address)
            else:
                self._check_unused(ident, address)
        if not wanted:
            subnet, limit_s = subnet_of(config, mapping), allocation_timeout(config.timeout_s)
            if subnet is not None:
                self._addresses.check_subnet(ident, subnet)
            wanted = [await self._addresses.allocate(ident, subnet, timeout_s=limit_s)]
        return mapping.of_all(wanted)

    def _check_unused(self, ident: str, address: Interface) -> None:
        """Refuse an address if another interface's record has it.

        This check is for addresses that the allocator does not manage, and so cannot check.
        """
        for other in self._records.all():
            if other.ident != ident and any(
                each.startswith(f"{address.ip}/") for each in other.addresses
            ):
                raise ClaimConflictError(f"address {address} is already owned by {other.ident}")

    def _record(self, call: Call, ident: str, given: Sequence[Interface]) -> None:
        record = IpamRecord(
            container=call.container_id,
            ifname=call.ifname,
            network=call.base.name,
            ident=ident,
            addresses=tuple(str(address) for address in given),
        )
        if record == self._records.get(record_key(call.container_id, call.ifname)):
            return
        try:
            self._records.put(record)
        except OSError as err:
            raise CniError(CniCode.IO_FAILURE, "cannot record the address", str(err)) from err

    async def delete(self, call: Call) -> None:
        """Release every address of the interface."""
        await self.release(call.container_id, call.ifname)

    async def release(self, container: str, ifname: str) -> None:
        """Release every address of the interface, and remove its record.

        Raises:
            AllocationError: the addresses could not be released.
            CniError: code 5, their record cannot be removed.
        """
        known = self._records.get(record_key(container, ifname))
        if known is not None:
            await self._delete_ident(known.ident)
        elif not await self._delete_ident(f"{container}:{ifname}") and not self._is_ident_taken(
            container
        ):
            # The record is lost, or Weave Net has served the ADD. Try the container's id as the
            # ident; the condition has checked that no other interface uses that ident.
            await self._delete_ident(container)
        try:
            self._records.remove(record_key(container, ifname))
        except OSError as err:
            raise CniError(
                CniCode.IO_FAILURE, "cannot remove the record of the address", str(err)
            ) from err

    async def _delete_ident(self, ident: str) -> bool:
        self._addresses.remember(ident, ident)
        try:
            await self._addresses.delete(ident)
        except NotHeldError:
            return False
        return True

    async def check(self, call: Call) -> None:
        """Check that IPAM still holds the addresses for this interface."""
        known = self._records.get(record_key(call.container_id, call.ifname))
        if known is None:
            raise CniError(
                CniCode.GENERAL, f"no address of container {call.container_id} for {call.ifname}"
            )
        held = ring_addresses_of(await self._addresses.lookup(known.ident, _EVERYWHERE))
        missing = self._mapping.not_among(map(ip_interface, known.addresses), held)
        if missing:
            raise CniError(
                CniCode.GENERAL, f"address {missing[0]} is no longer allocated to {known.ident}"
            )

    async def collect(self, call: Call) -> None:
        """Release the addresses of this network that the runtime does not list as valid (GC)."""
        valid = valid_attachments(call.base)
        failed: list[str] = []
        for record in self._records.of_network(call.base.name):
            if (record.container, record.ifname) in valid:
                continue
            try:
                await self.release(record.container, record.ifname)
                log.info("address released by GC", extra=kv(container=record.container))
            except Exception as err:  # noqa: BLE001 - the others have to be released all the same
                failed.append(f"{record.container} {record.ifname}: {err}")
        if failed:
            raise CniError(CniCode.GENERAL, f"{len(failed)} addresses not released", failed[0])

    async def status(self, call: Call) -> None:
        """Check that the configured subnet lies in the node's address range."""
        config = parse_weave_ipam(call.base, call.environment.args)
        subnet = subnet_of(config, self._mapping)
        if config.subnet is not None and not subnet.subnet_of(self._addresses.universe):
            raise invalid(f"ipam.subnet {subnet} is outside of {self._addresses.universe}")
