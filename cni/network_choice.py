"""The named network of a CNI configuration.

A configuration has no step of creation that could be refused, and earlier releases ignored its
name. So one that cannot be isolated keeps working, with a warning, unless it has the keys
``network`` or ``internal``, or would enter the isolated network of another name.

Source of truth: docs/protocol/cni.md#named-networks.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface
from pathlib import Path
from typing import Final

import msgspec
from anyio.to_thread import run_sync
from msgspec.structs import replace

from weftnet.base.errors import CniError, ConfigError, WeftError
from weftnet.base.log import kv
from weftnet.cni import fields
from weftnet.cni.cni_record import CniRecord
from weftnet.cni.codes import invalid
from weftnet.cni.config import (
    BUILT_IN_IPAM,
    CONFIG_LEN_MAX,
    WeaveIpamConfig,
    WeaveNetConfig,
    allocation_timeout,
    decode_object,
    parse_base,
    parse_static,
    parse_weave_ipam,
    parse_weave_net,
    subnet_of,
)
from weftnet.cni.network_lists import SUFFIXES
from weftnet.cni.plugin import Call
from weftnet.containers.inventory import Overlap
from weftnet.containers.local_networks import ATTACH, CNI, NetworkHolds
from weftnet.containers.records import Attachment, is_of_docker_driver
from weftnet.contract.networks import DEFAULT_NETWORK, NamedNetwork, NetworkRequest
from weftnet.ipam.mapping import number_of, numbers_of
from weftnet.state.store import StateStore

log = logging.getLogger(__name__)

#: The setting with the names that were in use before this release, separated by spaces.
_INHERITED: Final = "cni-inherited-networks"


class CniNetworks:
    """The choice of networks; ``directory`` has the runtime's configurations.

    ``is_upgrade``: the state is that of an earlier run, or of Weave Net.
    """

    def __init__(
        self, holds: NetworkHolds, state: StateStore, directory: Path, *, is_upgrade: bool
    ) -> None:
        self.holds = holds
        self._service = holds.service
        self._mapping = holds.mapping
        self._state = state
        self._directory = directory
        self._is_upgrade = is_upgrade
        self._inherited: set[str] = set()
        self._found: list[tuple[NetworkRequest, str]] = []
        holds.after_removal.append(self._forget)

    # --- networks of earlier releases ------------------------------------------------------------

    def load(self, records: Iterable[Attachment]) -> None:
        """Read the inherited names; at the first start, find and store them. Blocks."""
        stored = self._state.setting(_INHERITED)
        if stored or (stored is None and self._is_upgrade):
            self._found = [(one, CNI) for one in self._configured()]
            self._found += dict.fromkeys(self._attached(records))
        if stored is None:
            stored = " ".join(sorted({one.name for one, _ in self._found} - {DEFAULT_NETWORK}))
            try:
                self._state.set_setting(_INHERITED, stored)
            except ConfigError as err:  # a node starts with a full disk, too
                log.warning("inherited CNI networks not stored", extra=kv(err=err))
        self._inherited = set(stored.split())

    async def announce_inherited(self) -> None:
        """Record the inherited networks as open, so that other hosts join them as they are."""
        for request, user in self._found:
            if request.name in self._inherited and request.name not in self._service.users():
                try:
                    await self.holds.acquire(request, user)
                except WeftError as err:
                    log.warning("network not recorded", extra=kv(name=request.name, err=err))

    def _attached(self, records: Iterable[Attachment]) -> Iterator[tuple[NetworkRequest, str]]:
        for record in records:
            is_cni = record.network and not is_of_docker_driver(record)
            cni_record = CniRecord.of(record)
            is_built_in = cni_record.ipam_type in BUILT_IN_IPAM
            # podman's networks end with their files, so its records count only while they last
            user = ATTACH if cni_record.pod.keys() == {"K8S_POD_NAME"} else CNI
            if is_cni and is_built_in and record.bridge == self.holds.bridge:
                for subnet in self.holds.subnets_of(record.addresses[:1]):
                    yield NetworkRequest(record.network, subnet, isolated=False), user

    def _configured(self) -> Iterator[NetworkRequest]:
        # nerdctl has a subdirectory for each namespace of containerd
        for path in sorted((*self._directory.glob("*"), *self._directory.glob("*/*"))):
            with suppress(OSError, CniError):
                if path.suffix in SUFFIXES and path.is_file():
                    with path.open("rb") as file:
                        yield from self._in_file(file.read(CONFIG_LEN_MAX))

    def _in_file(self, content: bytes) -> Iterator[NetworkRequest]:
        shape = decode_object(content)
        for plugin in fields.rows(shape, "plugins") or [shape]:
            if isinstance(plugin, dict) and plugin.get("type") == "weave-net":
                keys = plugin | {"name": shape.get("name"), "cniVersion": "1.0.0"}
                base = parse_base(msgspec.json.encode(keys))
                config = parse_weave_net(base, {}, self.holds.bridge)
                is_ours = config.bridge == self.holds.bridge and base.ipam_type in BUILT_IN_IPAM
                if is_ours and not (config.network or config.internal):
                    subnet = subnet_of(parse_weave_ipam(base, {}), self._mapping)
                    yield NetworkRequest(base.name, subnet, isolated=False)

    async def _forget(self, name: str) -> None:
        if name in self._inherited:
            self._inherited.remove(name)
            await run_sync(self._state.set_setting, _INHERITED, " ".join(sorted(self._inherited)))

    # --- ADD -------------------------------------------------------------------------------------

    @asynccontextmanager
    async def entering(
        self, call: Call, config: WeaveNetConfig, ipam: WeaveIpamConfig
    ) -> AsyncIterator[WeaveIpamConfig]:
        """Hold the network of an ADD; yield ``ipam`` with the network's subnet and gateway.

        Raises:
            WeftError: the configuration contradicts a network, or the host gets no address in it.
        """
        name = config.network or call.base.name
        with self.holds.pinned(name):
            network = await self._choose(name, call, config, ipam)
            if network is not None and ipam.subnet is None:
                ipam = replace(ipam, subnet=network.subnet)
            fixed = self.holds.subnets_of(parse_static(ipam, self._mapping))
            check_outside(self.holds, name, fixed or [subnet_of(ipam, self._mapping)])
            if network is not None and network.isolated:
                ipam = await self._with_gateway(network, ipam)
            yield ipam

    def is_harmless(self, overlap: Overlap) -> bool:
        """Return whether the narrower of two subnets is isolated, so that the wider avoids it."""
        wide, narrow = sorted((overlap.subnet, overlap.other), key=lambda one: one.prefixlen)
        subnet = self._mapping.plan.number(narrow)
        return wide != narrow and subnet is not None and self.holds.isolated_at(subnet) is not None

    async def _choose(
        self, name: str, call: Call, config: WeaveNetConfig, ipam: WeaveIpamConfig
    ) -> NamedNetwork | None:
        """Acquire the network; with None, the configuration alone decides the addresses."""
        if config.needs_network:
            return await self._require(self._request(name, config, ipam), ipam)
        if not self._is_isolated(name, ipam):
            if name == DEFAULT_NETWORK or "K8S_POD_NAMESPACE" in call.environment.args:
                return None
            if name in self._inherited:
                await self.holds.acquire(self._open(name, ipam), CNI)
                return None
        return await self._prefer(call, self._request(name, config, ipam), ipam)

    async def _with_gateway(self, network: NamedNetwork, ipam: WeaveIpamConfig) -> WeaveIpamConfig:
        own = await self.holds.join(network, timeout_s=allocation_timeout(ipam.timeout_s))
        gateway = ipam.gateway or network.gateway or own
        if number_of(gateway) in numbers_of(ipam.static):  # this container is the gateway
            gateway = own
        routes = ipam.routes
        if network.internal:
            routes = tuple(one for one in routes or () if one.gateway or one.destination.prefixlen)
        return replace(ipam, gateway=gateway, routes=routes)

    def _is_isolated(self, name: str, ipam: WeaveIpamConfig) -> bool:
        found = self.holds.isolated_at(subnet_of(ipam, self._mapping))
        return found is not None and found.name == name

    def _request(self, name: str, config: WeaveNetConfig, ipam: WeaveIpamConfig) -> NetworkRequest:
        return NetworkRequest(
            name,
            subnet=None if ipam.subnet is None else subnet_of(ipam, self._mapping),
            gateway=None if ipam.gateway is None else self._mapping.plan.number(ipam.gateway),
            internal=config.internal,
        )

    def _open(self, name: str, ipam: WeaveIpamConfig) -> NetworkRequest:
        return NetworkRequest(name, subnet_of(ipam, self._mapping), isolated=False)

    async def _require(self, request: NetworkRequest, ipam: WeaveIpamConfig) -> NamedNetwork:
        await self._release_outdated(request)
        network = await self.holds.acquire(request, CNI)
        if request.internal and not network.isolated:
            raise invalid(
                f'internal: the network "{network.name}" is not isolated',
                "give it a new name, and a part of the allocation range or no subnet",
            )
        if network.isolated and (reason := self._misfit(ipam, network.subnet)):
            raise invalid(f'the configuration does not fit the network "{network.name}"', reason)
        return network

    async def _prefer(
        self, call: Call, request: NetworkRequest, ipam: WeaveIpamConfig
    ) -> NamedNetwork | None:
        """Acquire the network if the configuration fits it, else warn."""
        await self._release_outdated(request)
        name = request.name
        may_be_old = await self._service.may_be_of_old_nodes(
            name, allocation_timeout(ipam.timeout_s), needs_ring=not ipam.static
        )
        if (known := self._service.get(name)) is not None:
            if not known.isolated and self._is_recorded(as_open := self._open(name, ipam)):
                return await self.holds.acquire(as_open, CNI)
            reason = self._misfit(ipam, known.subnet)
            if not reason or self._is_isolated(name, ipam):
                # each host may name a gateway of its own, which is then only a route
                return await self.holds.acquire(replace(request, gateway=None), CNI)
        else:
            reason = self._misfit(ipam, request.subnet)
            if not reason and may_be_old:
                reason = "nodes of earlier releases may have containers on it"
            if not reason:
                try:
                    return await self.holds.acquire(request, CNI)
                except ConfigError as err:
                    reason = str(err)
            await self._record_as_open(name, ipam)
        if known is None or known.isolated:
            call.notes.append(f'warning: this container of "{name}" is not isolated: {reason}')
            fields = kv(container=call.container_id, network=name, reason=reason)
            log.warning("container is not isolated", extra=fields)
        return None

    def _is_recorded(self, request: NetworkRequest) -> bool:
        """Return whether a host has this open network; one name may have several subnets."""
        return any(
            (one.name, one.subnet, one.isolated) == (request.name, request.subnet, False)
            for one in self._service.networks()
        )

    async def _record_as_open(self, name: str, ipam: WeaveIpamConfig) -> None:
        """Record a new open network, unless its record would contest an isolated subnet."""
        subnet = subnet_of(ipam, self._mapping)
        if subnet != self._mapping.default_subnet:
            for other in self._service.enforced():
                if subnet.subnet_of(other.subnet):
                    check_outside(self.holds, name, [other.subnet])
                if subnet.overlaps(other.subnet):
                    return
        await self.holds.acquire(self._open(name, ipam), CNI)

    def _misfit(self, ipam: WeaveIpamConfig, subnet: IPv4Network | None) -> str:
        """Return which address of a configuration is outside of a network's subnet, or ""."""
        if ipam.subnet is not None and subnet_of(ipam, self._mapping) != subnet:
            return f"ipam.subnet is {ipam.subnet}, but the network has {subnet}"
        plan = self._mapping.plan
        gateways = (ipam.gateway, *(one.gateway for one in ipam.routes or ()))
        for one in (*ipam.static, *filter(None, gateways)):
            if subnet is None:
                return f"the address {one} needs ipam.subnet"
            if isinstance(one, IPv4Interface | IPv6Interface):
                fits = plan.number(one.network) == subnet
            else:
                fits = (number := plan.number(one)) is not None and number in subnet
            if not fits:
                return f"{one} is not an address of its subnet {subnet}"
        return ""

    async def _release_outdated(self, request: NetworkRequest) -> None:
        """Release the unused networks that an edited or renamed configuration contradicts."""
        outdated = []
        if (known := self._service.get(request.name)) is not None:
            asked = (request.subnet, request.gateway if known.isolated else None, request.internal)
            present = (known.subnet, known.gateway, known.internal)
            pairs = zip(asked, present, strict=True)
            if not known.conflict and all(one in (None, other) for one, other in pairs):
                return
            outdated.append(known)
        if request.subnet is not None:
            isolated = self._service.enforced()
            outdated += [one for one in isolated if request.subnet.subnet_of(one.subnet)]
        for one in outdated:
            own = int(one.name == request.name)
            if self.holds.attaches(one.name) == own and not self.holds.members(one.name):
                await self.holds.release(one.name, CNI)


def check_outside(holds: NetworkHolds, name: str, subnets: Iterable[IPv4Network]) -> None:
    """Raise CniError if addresses of the network ``name`` would be in another, isolated one."""
    for subnet in subnets:
        if (other := holds.isolated_at(subnet)) is not None and other.name != name:
            raise invalid(
                f'{subnet} is the subnet of the network "{other.name}"',
                f'use that network, or give "{name}" another subnet',
            )
