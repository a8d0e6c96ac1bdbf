"""This module implements the CNI commands of the IPAM host-local.

:class:`HostLocal` serves ``weave-net``, by calling the blocking functions of this module.
:class:`StandaloneHostLocal` serves other plugins. The reference plugin has neither GC nor STATUS.

Ref: docs/protocol/cni.md#host-local.
"""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_interface
from typing import Final

import anyio
from msgspec.structs import replace

from weftnet.base.errors import CniError
from weftnet.base.threads import run_in_thread
from weftnet.cni.codes import CniCode
from weftnet.cni.config import valid_attachments
from weftnet.cni.fields import Address, Interface
from weftnet.cni.hostlocal.config import (
    DEFAULT_DIRECTORY,
    HostLocalConfig,
    Range,
    RangeSet,
    directory_of,
    parse_address,
    parse_host_local,
    read_resolver,
)
from weftnet.cni.hostlocal.store import HostLocalStore, WouldBlockError
from weftnet.cni.plugin import Call, Plugin
from weftnet.cni.records import LentRecord, Records, record_key
from weftnet.cni.result import Ip, Result
from weftnet.cni.weave_ipam import WeaveIpam
from weftnet.host.files import HostFiles
from weftnet.linux.boot import boot_id

_THREADS: Final = 8
_UNDO_TIMEOUT_S = 10


class HostLocal:
    """The built-in host-local IPAM.

    Quick work is done in the event loop's thread: switching to another thread and back would take
    longer than the work itself.
    """

    def __init__(self, files: HostFiles) -> None:
        self._files = files
        self._threads = anyio.CapacityLimiter(_THREADS)

    def _with_local_paths(self, call: Call) -> Call:
        """Return the call with the paths of its configuration as this process sees them."""
        if self._files == HostFiles() or not isinstance(given := call.base.raw.get("ipam"), dict):
            return call
        ipam = {"dataDir": DEFAULT_DIRECTORY} | given
        for key in ("dataDir", "resolvConf"):
            if isinstance(path := ipam.get(key), str):
                ipam[key] = self._files.path(
                    path or (DEFAULT_DIRECTORY if key == "dataDir" else "")
                )
        return replace(call, base=replace(call.base, raw={**call.base.raw, "ipam": ipam}))

    async def _run[T](self, command: Callable[[Call], T], call: Call) -> T:
        return await run_in_thread(command, self._with_local_paths(call), limiter=self._threads)

    async def add(self, call: Call) -> Result:
        """Allocate one address from each range set."""
        try:
            return _add(self._with_local_paths(call), wait=False)
        except WouldBlockError:
            pass
        try:
            return await self._run(_add, call)
        except anyio.get_cancelled_exc_class():
            with anyio.CancelScope(shield=True):
                await self.delete(call)
            raise

    async def delete(self, call: Call) -> None:
        """Release the addresses of the interface."""
        try:
            _delete(self._with_local_paths(call), wait=False)
        except WouldBlockError:
            await self._run(_delete, call)

    async def check(self, call: Call) -> None:
        """Check that the interface has an address."""
        await self._run(_check, call)

    async def collect(self, call: Call) -> None:
        """Release the addresses of attachments that the runtime does not list as valid (GC)."""
        await self._run(_collect, call)

    async def status(self, call: Call) -> None:
        """Check that every range set has a free address."""
        await self._run(_status, call)


def _io_failure(directory: object, err: OSError) -> CniError:
    return CniError(
        CniCode.IO_FAILURE, f"host-local cannot use {directory}", err.strerror or str(err)
    )


def _add(call: Call, *, wait: bool = True) -> Result:
    """Allocate one address from each range set.

    Raises:
        CniError: code 7 or 4, the configuration or CNI_ARGS is invalid; 5, a file cannot be used;
            103, no address is free; 104, the requested address is taken; 100, the interface already
            has an address from the set.
        WouldBlockError: ``wait`` is False, and the call could take long; nothing was done.
    """
    config = parse_host_local(call.base, call.environment.args)
    if config.resolv_conf and not wait:
        raise WouldBlockError
    dns = read_resolver(config.resolv_conf)
    try:
        with HostLocalStore.open(config.directory, wait=wait) as store:
            ips = _allocate_all(store, config, call.container_id, call.ifname)
    except OSError as err:
        raise _io_failure(config.directory, err) from err
    return Result(ips=ips, routes=config.routes, dns=dns)


def _allocate_all(
    store: HostLocalStore, config: HostLocalConfig, container_id: str, ifname: str
) -> tuple[Ip, ...]:
    mine = store.names_of(container_id, ifname)
    wanted = list(config.requested)
    ips: list[Ip] = []
    try:
        for range_set in config.sets:
            requested = next((ip for ip in wanted if range_set.range_of(ip) is not None), None)
            if requested is not None:
                wanted.remove(requested)
                ips.append(_take(store, range_set, requested, container_id, ifname))
            else:
                _refuse_second(range_set, mine, container_id)
                ips.append(_search(store, range_set, container_id, ifname))
        if wanted:
            shown = ", ".join(str(ip) for ip in wanted)
            raise CniError(CniCode.INVALID_CONFIG, "requested addresses are in no range", shown)
    except BaseException:
        store.remove([str(ip.address.ip) for ip in ips])
        raise
    return tuple(ips)


def _refuse_second(range_set: RangeSet, mine: list[str], container_id: str) -> None:
    for name in mine:
        address = parse_address(name)
        if address is not None and range_set.range_of(address) is not None:
            raise CniError(
                CniCode.GENERAL,
                f"{address} has been allocated to {container_id}, "
                "duplicate allocation is not allowed",
            )


def _take(
    store: HostLocalStore, range_set: RangeSet, requested: Address, container_id: str, ifname: str
) -> Ip:
    found = range_set.range_of(requested)
    if found is None:
        raise AssertionError("the caller has found the address in a range of this set")
    if range_set.is_gateway(requested):
        raise CniError(
            CniCode.ADDRESS_IN_USE, f"requested address {requested} is the subnet's gateway"
        )
    if not store.reserve(container_id, ifname, requested, range_set.index):
        raise CniError(
            CniCode.ADDRESS_IN_USE,
            f"requested IP address {requested} is not available in range set {range_set}",
        )
    return _ip(requested, found)


def _search(store: HostLocalStore, range_set: RangeSet, container_id: str, ifname: str) -> Ip:
    for address, found in range_set.candidates(store.last_reserved(range_set.index)):
        if store.reserve(container_id, ifname, address, range_set.index):
            return _ip(address, found)
    raise CniError(CniCode.POOL_EXHAUSTED, f"no IP addresses available in range set: {range_set}")


def _ip(address: Address, found: Range) -> Ip:
    return Ip(_interface(address, found), found.gateway)


def _interface(address: Address, found: Range) -> Interface:
    return ip_interface((address, found.subnet.prefixlen))


def _delete(call: Call, *, wait: bool = True) -> None:
    """Release every address of the interface, if it has any.

    Raises:
        CniError: code 7, the configuration is invalid; code 5, a file cannot be used.
        WouldBlockError: ``wait`` is False, and the call could take long; nothing was done.
    """
    directory = directory_of(call.base)
    try:
        store = HostLocalStore.open_existing(directory, wait=wait)
        if store is not None:
            with store:
                store.release(call.container_id, call.ifname)
    except OSError as err:
        raise _io_failure(directory, err) from err


def _check(call: Call) -> None:
    """Check that the interface has an address.

    Raises:
        CniError: code 7, the configuration is invalid; 5, a file cannot be used; 100, the interface
            has no address.
    """
    directory = directory_of(call.base)
    try:
        store = HostLocalStore.open_existing(directory)
        found: list[str] = []
        if store is not None:
            with store:
                found = store.names_of(call.container_id, call.ifname)
    except OSError as err:
        raise _io_failure(directory, err) from err
    if not found:
        raise CniError(
            CniCode.GENERAL,
            f"host-local has no address for container {call.container_id} in {directory}",
        )


def _collect(call: Call) -> None:
    """Release the addresses of attachments that the runtime does not list as valid (GC).

    Raises:
        CniError: code 7, the configuration is invalid; code 5, a file cannot be used.
    """
    valid = valid_attachments(call.base)
    containers = {container_id for container_id, _ in valid}
    directory = directory_of(call.base)
    try:
        store = HostLocalStore.open_existing(directory)
        if store is None:
            return
        with store:
            store.remove(
                [
                    name
                    for name, owner, ifname in store.records()
                    # Leave an empty file alone. A plugin may still be writing it, and otherwise its
                    # address counts as free after a minute.
                    if owner
                    and (owner, ifname) not in valid
                    and not (ifname == "" and owner in containers)
                ]
            )
    except OSError as err:
        raise _io_failure(directory, err) from err


def _status(call: Call) -> None:
    """Check that every range set has a free address.

    Raises:
        CniError: code 7, the configuration is invalid; 5, a file cannot be used; 50, a set has no
            free address.
    """
    config = parse_host_local(call.base, {})
    try:
        store = HostLocalStore.open_existing(config.directory)
        if store is None:
            return
        with store:
            for range_set in config.sets:
                if not any(store.is_free(address) for address, _ in range_set.candidates(None)):
                    raise CniError(CniCode.UNAVAILABLE, f"no free address in range set {range_set}")
    except OSError as err:
        raise _io_failure(config.directory, err) from err


class StandaloneHostLocal:
    """The plugin ``weft-host-local``, which other CNI plugins call as their IPAM.

    Each interface has a record on disk, which names the directory of its addresses. After a reboot,
    which no container survives, :mod:`weftnet.cni.orphans` uses the records to release the
    addresses.

    If host-local allocates an address from the node's allocation range, the address is also claimed
    from the node's allocator through ``weave``. On a node without IPAM, ``weave`` is None.
    """

    def __init__(
        self, local: Plugin, records: Records[LentRecord], weave: WeaveIpam | None
    ) -> None:
        self._local = local
        self._records = records
        self._weave = weave
        self._boot = boot_id()

    async def add(self, call: Call) -> Result:
        """Allocate one address from each range set, and record the addresses."""
        if self._weave is None:
            given = await self._local.add(call)
        else:
            given = await self._weave.add_delegated(call, self._local)
        record = LentRecord(
            container=call.container_id,
            ifname=call.ifname,
            network=call.base.name,
            directory=str(directory_of(call.base)),
            boot=self._boot,
        )
        try:
            self._records.put(record)
        except OSError as err:
            with anyio.move_on_after(_UNDO_TIMEOUT_S, shield=True):
                await self.delete(call)
            raise CniError(CniCode.IO_FAILURE, "cannot record the address", str(err)) from err
        return given

    async def delete(self, call: Call) -> None:
        """Release the addresses of the interface."""
        if self._weave is not None:
            await self._weave.release_delegated(call)
        await self._local.delete(call)
        self._forget(call.container_id, call.ifname)

    async def check(self, call: Call) -> None:
        """Check that the interface has an address."""
        await self._local.check(call)

    async def collect(self, call: Call) -> None:
        """Release the addresses of attachments that the runtime does not list as valid (GC)."""
        if self._weave is not None:
            await self._weave.collect(call)
        await self._local.collect(call)
        valid = valid_attachments(call.base)
        for record in self._records.of_network(call.base.name):
            if (record.container, record.ifname) not in valid:
                self._forget(record.container, record.ifname)

    async def status(self, call: Call) -> None:
        """Check that every range set has a free address."""
        await self._local.status(call)

    def _forget(self, container: str, ifname: str) -> None:
        try:
            self._records.remove(record_key(container, ifname))
        except OSError as err:
            raise CniError(
                CniCode.IO_FAILURE, "cannot remove the record of the address", str(err)
            ) from err
