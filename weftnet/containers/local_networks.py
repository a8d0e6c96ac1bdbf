"""Tracks which named networks this host needs for ``weft attach``, CNI and podman.

A named network is a subnet of the overlay that has the same name on all hosts. A host keeps such a
network as long as some *user* of :class:`NetworkService` holds a reference to it. To *acquire* a
network is to take a reference. The users here are ``attach``, ``cni``, ``podman`` and ``expose``,
and each holds at most one reference to a network. The user ``attach`` takes and drops its
references according to the records of attachments. The host therefore keeps a network while any
container is on it, however that container was attached.

Ref: docs/protocol/attachments.md#named-networks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from ipaddress import IPv4Interface, IPv4Network
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.attempts import attempt_all
from weftnet.base.errors import ConfigError, NftError
from weftnet.base.ip import Address, Interface
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.reconciler import Reconciler
from weftnet.base.text import list_some
from weftnet.containers.attaching import ADDRESSES_MAX
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment
from weftnet.contract.networks import DEFAULT_NETWORK, EXPOSE_USER, NamedNetwork, NetworkRequest
from weftnet.host.address_spec import AddressSpec, FixedAddress, FromSubnet
from weftnet.host.addresses.reconciler import BridgeAddresses
from weftnet.host.firewall.ports import Published
from weftnet.ipam.mapping import ring_address_of
from weftnet.networks.service import NetworkService

ATTACH: Final = "attach"
CNI: Final = "cni"
PODMAN: Final = "podman"
_PAUSE_S: Final = 0.2
_JOIN_S: Final = 5.0
_ID_SHOWN_LEN: Final = 12
_SHOWN_MAX: Final = 10


class Entered(msgspec.Struct, frozen=True):
    """The addresses to attach a container with, and the networks that were created for them."""

    specs: tuple[AddressSpec, ...]
    created: tuple[NamedNetwork, ...] = ()


class NetworkReferences:
    """The references that keep networks on this host. Call all methods in the event loop's thread.

    ``join`` gives the host its address in an isolated network. Before a network is removed, the
    functions in ``before_removal`` get its name, and may raise ConfigError to prevent the removal.
    The functions in ``after_removal`` get the name afterwards.
    """

    def __init__(
        self,
        service: NetworkService,
        attachments: Attachments,
        on_bridge: BridgeAddresses,
    ) -> None:
        self.service = service
        self.join = on_bridge.join
        self.bridge = on_bridge.own
        self._joined = on_bridge.networks
        self._exposed = on_bridge.routed[on_bridge.own]
        self.mapping = attachments.allocations.mapping
        self.before_removal: list[Callable[[str], Awaitable[None]]] = []
        self.after_removal: list[Callable[[str], Awaitable[None]]] = []
        self._registry = attachments.registry
        #: By network name, the number of attaches in progress that have no record yet.
        self._pins: Counter[str] = Counter()
        self._locks = KeyedLocks()
        self._rounds = Reconciler(
            "follow the networks of containers",
            lambda: attempt_all(step() for step in (self.drop_unused, self._keep_used)),
            debounce_s=_PAUSE_S,
            retry_s=(_PAUSE_S, _JOIN_S),
            expected=(NftError,),
        )
        self._registry.changed.connect(lambda _: self._rounds.request())
        service.changed.connect(self._rounds.request)

    @contextmanager
    def pinned(self, name: str) -> Iterator[None]:
        """Count a network as used during the block, which lasts until the attach has a record."""
        self._pins[name] += 1
        try:
            yield
        finally:
            self._pins -= Counter([name])
            self._rounds.request()

    async def acquire(self, request: NetworkRequest, user: str) -> NamedNetwork:
        """Acquire a network, after waiting for a drop that is in progress. Raises ConfigError."""
        async with self._locks.hold(request.name):
            return await self.service.acquire(request, user)

    async def drop(self, name: str, user: str) -> None:
        """Drop a runtime's reference. The host keeps the network while containers are on it."""
        async with self._locks.hold(name):
            if self.members(name):
                await self._keep(name)
            await self.service.drop(name, user)
        self._rounds.request()

    def members(self, name: str) -> list[Attachment]:
        """List the attachments on a network, including those of stopped containers."""
        by_subnet = self._by_subnet()
        found = (
            record
            for network in self.service.named(name)
            for record in self._members(network, by_subnet)
        )
        return list({record.key: record for record in found}.values())

    def next_hops(self, record: Attachment) -> dict[Interface, Address | None]:
        """Return the gateway for each address that an attachment has on an isolated network.

        The gateway is None if the network is internal, or if the host has no address in it yet.
        """
        found: dict[Interface, Address | None] = {}
        for address in record.addresses if record.bridge == self.bridge else ():
            if (network := self.service.network_of(address)) is not None:
                found[address] = None
                joined = self._joined.joined.get(network.subnet)
                if joined is not None and not network.internal:
                    hop = network.gateway or joined.ring_address
                    found[address] = hop if address.version == 4 else self.mapping.plan.mapped(hop)
        return found

    def with_return_paths(self, ports: Sequence[Published]) -> Iterator[Published]:
        """Yield the published ports, with masquerading turned on where replies need it.

        A network's gateway address may belong to a container, or to a host that has got it by
        ``weft expose``. Without masquerading, replies to outside clients would then go to that
        gateway instead of returning through this host.
        """
        held = [each for each in self.service.enforced() if each.gateway_held] if ports else []
        for port in ports:
            ring_address = ring_address_of(port.address)
            is_diverted = any(
                ring_address in network.subnet
                and ring_address != network.gateway
                and ring_address not in network.foreign_addresses
                for network in held
            )
            yield replace(port, keeps_source=False) if is_diverted else port

    def attaches(self, name: str) -> int:
        """Return the number of attaches to a network that are under way."""
        return self._pins[name]

    async def remove(self, name: str) -> None:
        """Drop the references of ``weft attach``, CNI and podman; an unknown name is no error.

        Raises:
            ConfigError: the host or its containers are on the network, or podman still has it.
        """
        if EXPOSE_USER in self.service.users().get(name, ()):
            raise ConfigError(f"this host is exposed there; run 'weft hide --network {name}' first")
        for check in self.before_removal:
            await check(name)
        async with self._locks.hold(name):
            labels = {one.label or one.container[:_ID_SHOWN_LEN] for one in self.members(name)}
            if labels:
                shown = list_some(sorted(labels), _SHOWN_MAX)
                raise ConfigError(
                    f'the network "{name}" has containers on this host: {shown}; remove or detach '
                    "them first"
                )
            if self._pins[name]:
                raise ConfigError(f'a container is being attached to the network "{name}"')
            for user in (ATTACH, CNI, PODMAN):
                await self.service.drop(name, user)
        for notify in self.after_removal:
            await notify(name)

    # --- weft expose -----------------------------------------------------------------------------

    @asynccontextmanager
    async def exposing(self, names: Sequence[str]) -> AsyncIterator[list[AddressSpec]]:
        """Acquire existing networks, and yield the specs with which to expose the host in them.

        The host needs a network to translate its custom subnet, and to let its frames pass.

        Raises:
            ConfigError: no host has such a network, or this host cannot get it.
        """
        try:
            with ExitStack() as pins:
                for name in (each for each in names if each != DEFAULT_NETWORK):
                    pins.enter_context(self.pinned(name))
                    if (await self.service.find(name)).isolated:
                        await self.acquire(NetworkRequest(name), EXPOSE_USER)
                yield self.specs_of(names)
        finally:
            await self.drop_hidden()

    async def drop_hidden(self) -> None:
        """Drop the networks in which the host is no longer exposed. Raises ConfigError."""
        for name in [name for name, users in self.service.users().items() if EXPOSE_USER in users]:
            subnets = {each.subnet for each in self.service.named(name)}
            if not self._pins[name] and subnets.isdisjoint(self.subnets_of(self._exposed)):
                await self.service.drop(name, EXPOSE_USER)

    # --- weft attach -----------------------------------------------------------------------------

    @asynccontextmanager
    async def entering(
        self, names: Sequence[str], specs: Sequence[AddressSpec], timeout_s: float | None
    ) -> AsyncIterator[Entered]:
        """Prepare the host for an attach to the networks ``names``.

        If ``names`` is empty, the addresses in ``specs`` determine the networks.

        Raises:
            WeftError: the addresses do not fit the network, or the host gets no address in it.
        """
        found, created = list(specs), []
        with ExitStack() as pins:
            for request in self._requests(names, specs):
                pins.enter_context(self.pinned(request.name))
                is_known = request.name == DEFAULT_NETWORK or self.service.get(request.name)
                network = await self.acquire(request, ATTACH)
                if network.isolated:
                    await self.join(network, timeout_s=timeout_s)
                if not is_known:
                    created.append(network)
                if not specs:
                    found.append(FromSubnet(network.subnet))
            yield Entered(tuple(found), tuple(created))

    def specs_of(self, names: Sequence[str]) -> list[AddressSpec]:
        """Return the specs that select all addresses on these networks; skip unknown names."""
        found = (network for name in names for network in self.service.named(name))
        default = [FromSubnet(None)] if DEFAULT_NETWORK in names else []
        return [*default, *(FromSubnet(network.subnet) for network in found)]

    def isolated_at(self, subnet: IPv4Network) -> NamedNetwork | None:
        """Return the isolated network that has exactly this subnet."""
        return self.service.network_of(IPv4Interface(subnet.with_prefixlen))

    def _requests(self, names: Sequence[str], specs: Sequence[AddressSpec]) -> list[NetworkRequest]:
        subnets = set(map(self._subnet_of, specs))
        if not names:
            found = (self.isolated_at(one) for one in subnets if one is not None)
            return [NetworkRequest(one.name, one.subnet) for one in found if one is not None]
        names = list(dict.fromkeys(names))
        if len(names) > ADDRESSES_MAX:
            raise ConfigError(f"--network: more than {ADDRESSES_MAX} were given")
        if not specs:
            return [NetworkRequest(name) for name in names]
        if len(names) > 1:
            raise ConfigError("--network: an address is for one network; attach once for each")
        if len(subnets) > 1 or (subnet := subnets.pop()) is None:
            raise ConfigError("--network: give addresses of one subnet of the allocation range")
        default, universe = self.mapping.default_subnet, self.mapping.universe
        if names[0] == DEFAULT_NETWORK:
            if subnet != default:
                raise ConfigError(f'--network: the subnet of "{DEFAULT_NETWORK}" is {default}')
        elif self.service.get(names[0]) is None and (
            default.subnet_of(subnet) or not subnet.subnet_of(universe)
        ):
            raise ConfigError(
                f"--network: {subnet} cannot be isolated; give a part of {universe} other than "
                "the default subnet, or no address"
            )
        return [NetworkRequest(names[0], subnet)]

    def _subnet_of(self, spec: AddressSpec) -> IPv4Network | None:
        if isinstance(spec, FixedAddress):
            return self.mapping.plan.ring_subnet(spec.address.network)
        return self.mapping.subnet(spec.subnet or self.mapping.default_subnet)

    # --- the user "attach" -----------------------------------------------------------------------

    async def run(self) -> None:
        """Keep the references of the user "attach" in line with the records, until cancelled.

        The registry must be open.
        """
        await self._rounds.run(at_once=True)

    async def drop_unused(self) -> None:
        """Drop the networks whose last attachment has gone. Raises WeftError."""
        referenced = [name for name, users in self.service.users().items() if ATTACH in users]
        by_subnet = self._by_subnet() if referenced else {}
        for name in referenced:
            if not any(self._members(one, by_subnet) for one in self.service.named(name)):
                await self._drop_if_unused(name)

    async def _drop_if_unused(self, name: str) -> None:
        # Check before taking the lock, because an attach that waits for peers may hold it for long.
        if not self._pins[name]:
            async with self._locks.hold(name):
                if not self._pins[name] and not self.members(name):
                    await self.service.drop(name, ATTACH)

    async def _keep_used(self) -> None:
        """Acquire the isolated networks that have attachments but lack a reference for them."""
        if self.service.networks():
            users = self.service.users()
            referenced = {name for name, each in users.items() if ATTACH in each}
            await attempt_all(
                self._keep_joined(network)
                for subnet, records in self._by_subnet().items()
                if not self._is_kept(subnet, referenced)
                and (network := self.isolated_at(subnet)) is not None
                and not network.conflict
                and _needs_reference(records, users.get(network.name, ()))
            )

    def _is_kept(self, subnet: IPv4Network, referenced: Collection[str]) -> bool:
        """Return whether the host has joined the network of a subnet, and it is ``referenced``."""
        if (joined := self._joined.joined.get(subnet)) is None:
            return False
        # In a conflict, the reference may be to another network of this name.
        subnets = [each.subnet for each in self.service.named(joined.network.name)]
        return joined.network.name in referenced and subnets == [subnet]

    async def _keep_joined(self, network: NamedNetwork) -> None:
        async with self._locks.hold(network.name):
            await self._keep(network.name)
        if network.subnet not in self._joined.joined:
            await self.join(network, timeout_s=_JOIN_S)

    async def _keep(self, name: str) -> None:
        for network in self.service.named(name):
            is_new = self.service.name not in network.hosts
            if not (is_new and network.conflict):
                # A request with isolated=False accepts the network as this host has it, even if
                # that network conflicts with a network of another host that takes precedence.
                request = NetworkRequest(name, network.subnet, isolated=network.isolated and is_new)
                await self.service.acquire(request, ATTACH)

    def _by_subnet(self) -> dict[IPv4Network, list[Attachment]]:
        """Group the attachments by their subnets, in the IPv4 form that IPAM records.

        An attachment appears once for each family.
        """
        found: dict[IPv4Network, list[Attachment]] = {}
        for subnet, records in self._registry.by_subnet.items():
            ring_subnet = self.mapping.plan.ring_subnet(subnet)
            ours = [one for one in records if one.bridge == self.bridge]
            if ring_subnet is not None and ours:
                found.setdefault(ring_subnet, []).extend(ours)
        return found

    def subnets_of(self, addresses: Collection[Interface]) -> set[IPv4Network]:
        """Return the ring subnets of these addresses: their subnets as the IPAM ring has them."""
        found = (self.mapping.plan.ring_subnet(one.network) for one in addresses)
        return {one for one in found if one is not None}

    def _members(
        self, network: NamedNetwork, by_subnet: dict[IPv4Network, list[Attachment]]
    ) -> list[Attachment]:
        """Select the attachments on a network.

        Several open (not isolated) networks may share a subnet, so their attachments are also
        matched by the network's name.
        """
        is_default = network.subnet == self.mapping.default_subnet
        names = (network.name,) if is_default else (network.name, "")
        found = by_subnet.get(network.subnet, ())
        return [one for one in found if network.isolated or one.network in names]


def _needs_reference(records: list[Attachment], users: Collection[str]) -> bool:
    """Return whether these attachments need the reference of "attach" to keep their network.

    They do if no runtime holds a reference, or if ``weft attach`` has made one of them.
    """
    return not set(users) - {ATTACH} or any(not one.network for one in records)
