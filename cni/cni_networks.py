"""This module creates or joins the named network that a CNI configuration refers to.

A named network is a subnet of the overlay that has the same name on all hosts.
:mod:`weftnet.cni.network_choice` makes the decisions, and this module does the I/O for them.

A network is *inherited* if the host already used its name before the host first ran a release with
isolated networks. An inherited network stays open (not isolated), so that an upgrade breaks no
traffic.

Ref: docs/protocol/cni.md#named-networks.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import CniError, WeftError
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.cni import fields
from weftnet.cni.cni_record import CniRecord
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
from weftnet.cni.network_choice import (
    Action,
    Configuration,
    Known,
    Mode,
    check_outside,
    check_required,
    decide,
    mode_of,
    outdated,
    with_gateway,
)
from weftnet.cni.network_lists import SUFFIXES
from weftnet.cni.plugin import Call
from weftnet.containers.inventory import Overlap
from weftnet.containers.local_networks import ATTACH, CNI, NetworkReferences
from weftnet.containers.records import Attachment, is_of_docker_driver
from weftnet.contract.networks import DEFAULT_NETWORK, NamedNetwork, NetworkRequest
from weftnet.ipam.mapping import ring_addresses_of
from weftnet.state.store import StateStore

log = logging.getLogger(__name__)

#: The key of the stored setting that lists the names of inherited networks, separated by spaces.
_INHERITED: Final = "cni-inherited-networks"


class CniNetworks:
    """The named networks that this host uses for CNI calls.

    ``directory`` contains the runtime's configuration files. ``is_upgrade`` is true if the node's
    state comes from an earlier run or from Weave Net.
    """

    def __init__(
        self, references: NetworkReferences, state: StateStore, directory: Path, *, is_upgrade: bool
    ) -> None:
        self.references = references
        self._service = references.service
        self._mapping = references.mapping
        self._state = state
        self._directory = directory
        self._is_upgrade = is_upgrade
        self._inherited: set[str] = set()
        self._found: list[tuple[NetworkRequest, str]] = []
        references.after_removal.append(self._forget)

    # --- inherited networks ----------------------------------------------------------------------

    def load(self, records: Iterable[Attachment]) -> None:
        """Read the names of inherited networks; at the first start, find and store them. Blocks."""
        stored = self._state.setting(_INHERITED)
        if stored or (stored is None and self._is_upgrade):
            self._found = [(one, CNI) for one in self._configured()]
            self._found += dict.fromkeys(self._attached(records))
        if stored is None:
            stored = " ".join(sorted({one.name for one, _ in self._found} - {DEFAULT_NETWORK}))
            self._state.set_or_defer(_INHERITED, stored)
        self._inherited = set(stored.split())

    async def announce_inherited(self) -> None:
        """Record the inherited networks as open, so that other hosts join them as they are."""
        for request, user in self._found:
            if request.name in self._inherited and request.name not in self._service.users():
                try:
                    await self.references.acquire(request, user)
                except WeftError as err:
                    log.warning("network not recorded", extra=kv(name=request.name, err=err))

    def _attached(self, records: Iterable[Attachment]) -> Iterator[tuple[NetworkRequest, str]]:
        for record in records:
            is_cni = record.network and not is_of_docker_driver(record)
            cni_record = CniRecord.of(record)
            is_built_in = cni_record.ipam_type in BUILT_IN_IPAM
            # Podman's containers pass only K8S_POD_NAME. Their network is held for the user ATTACH,
            # whose reference ends with the last container. A reference of the user CNI would keep
            # the network even after podman has deleted it.
            user = ATTACH if cni_record.pod.keys() == {"K8S_POD_NAME"} else CNI
            if is_cni and is_built_in and record.bridge == self.references.bridge:
                for subnet in self.references.subnets_of(record.addresses[:1]):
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
                config = parse_weave_net(base, {}, self.references.bridge)
                is_ours = (
                    config.bridge == self.references.bridge and base.ipam_type in BUILT_IN_IPAM
                )
                if is_ours and not (config.network or config.internal):
                    subnet = subnet_of(parse_weave_ipam(base, {}), self._mapping)
                    yield NetworkRequest(base.name, subnet, isolated=False)

    async def _forget(self, name: str) -> None:
        if name in self._inherited:
            self._inherited.remove(name)
            await run_in_thread(
                self._state.set_setting, _INHERITED, " ".join(sorted(self._inherited))
            )

    # --- ADD -------------------------------------------------------------------------------------

    @asynccontextmanager
    async def entering(
        self, call: Call, config: WeaveNetConfig, ipam: WeaveIpamConfig
    ) -> AsyncIterator[WeaveIpamConfig]:
        """Create or join an ADD's network; yield ``ipam`` with the network's subnet and gateway.

        Raises:
            WeftError: the configuration contradicts a network, or the host gets no address in it.
        """
        name = config.network or call.base.name
        is_pod = "K8S_POD_NAMESPACE" in call.environment.args
        given = Configuration(
            name, ipam, self._mapping, config.internal, config.needs_network, is_pod
        )
        with self.references.pinned(name):
            network = await self._acquire(call, given)
            if network is not None and ipam.subnet is None:
                ipam = replace(ipam, subnet=network.subnet)
            static = parse_static(ipam, self._mapping)
            subnets = self.references.subnets_of(static) or [subnet_of(ipam, self._mapping)]
            check_outside(name, subnets, self._service.enforced())
            if network is not None and network.isolated:
                timeout_s = allocation_timeout(ipam.timeout_s)
                own = await self.references.join(
                    network, None, timeout_s, ring_addresses_of(static)
                )
                ipam = with_gateway(ipam, network, own)
            yield ipam

    def is_harmless(self, overlap: Overlap) -> bool:
        """Return whether the narrower of two overlapping subnets is isolated.

        Such an overlap is harmless: allocations from the wider subnet skip an isolated subnet.
        """
        wide, narrow = sorted((overlap.subnet, overlap.other), key=lambda one: one.prefixlen)
        subnet = self._mapping.plan.ring_subnet(narrow)
        return (
            wide != narrow
            and subnet is not None
            and self.references.isolated_at(subnet) is not None
        )

    async def _acquire(self, call: Call, config: Configuration) -> NamedNetwork | None:
        """Create or join the network that :func:`decide` chooses, and return it.

        Return None if the container's addresses do not come from a named network.
        """
        mode = mode_of(config, self._known(config.name))
        action, request, warning = decide(mode, config, await self._prepare(mode, config))
        if action is Action.JOIN:
            network = await self.references.acquire(request, CNI)
            if mode is Mode.REQUIRED:
                check_required(config, network)
            return network
        if action is Action.RECORD:
            await self.references.acquire(request, CNI)
        if warning:
            name = config.name
            call.notes.append(f'warning: this container of "{name}" is not isolated: {warning}')
            fields = kv(container=call.container_id, network=name, reason=warning)
            log.warning("container is not isolated", extra=fields)
        return None

    async def _prepare(self, mode: Mode, config: Configuration) -> Known:
        """Drop unused networks that ``config`` contradicts, and wait for the peers' networks.

        Return what the node then knows of networks.
        """
        name, ipam = config.name, config.ipam
        if mode in (Mode.PREFERRED, Mode.REQUIRED):
            for one in outdated(config, self._known(name)):
                own = int(one.name == name)  # this ADD is itself one of the attaches in progress
                if self.references.attaches(one.name) == own and not self.references.members(
                    one.name
                ):
                    await self.references.drop(one.name, CNI)
        is_uncertain = mode is Mode.PREFERRED and await self._service.may_be_of_unaware_peers(
            name, allocation_timeout(ipam.timeout_s), needs_ring=not ipam.static
        )
        return self._known(name)._replace(may_be_in_use=is_uncertain)

    def _known(self, name: str) -> Known:
        service = self._service
        return Known(
            service.get(name), service.networks(), service.enforced(), name in self._inherited
        )
