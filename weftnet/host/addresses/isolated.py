"""Manages the host's addresses in isolated networks.

An isolated network is a subnet of the overlay that the packet filter separates from all others. In
each such network that it has containers on, the host has an address of its own. If the network was
created with a gateway address, every host also has that address, as an *anycast gateway*.

The only stored state is the allocator's record of the host's *ring address*, which is the IPv4
address under which IPAM records both families. An address is first recorded, then given its rules,
and then added to the bridge. It is removed in the reverse order.

If a container needs the host's own address, the host *moves* to another one. If the subnet has no
free address, the host keeps only the anycast gateway's address. It cannot reach other hosts from
that address, because they have the same one.

The host *has* a network while a local runtime or ``weft attach`` uses that network.

Ref: docs/protocol/packet-filter.md#addresses-in-named-networks.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, ip_interface
from itertools import filterfalse
from typing import Final

import anyio
import msgspec

from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import (
    ConfigError,
    NetlinkError,
    NoAddressError,
    NotHeldError,
    PoolExhaustedError,
    RequestCancelledError,
    WeftError,
)
from weftnet.base.ip import Address, Interface
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.contract.networks import NamedNetwork
from weftnet.host.addresses.environment import Environment
from weftnet.host.firewall.ports import Ports
from weftnet.ipam.address import Range
from weftnet.ipam.idents import NETWORK_IDENT
from weftnet.ipam.mapping import host_pool, ring_address_of
from weftnet.ipam.service import mapping_of
from weftnet.ipam.store import Allocation
from weftnet.linux import network_addresses as kernel
from weftnet.linux.devices import index_of
from weftnet.linux.settings import forwarding
from weftnet.linux.settings.ipv6 import ipv6_problem

log = logging.getLogger(__name__)

#: The pauses before each attempt to resolve the new holder of a gateway address.
_RESOLVE_S: Final = (0.0, 0.1, 0.4, 0.6, 1.0, 1.0, 2.0)
#: Timeouts for an allocation. The brief one suffices if the peers respond. The patient one also
#: allows for a silent peer, and for a range from which the node may not allocate yet
#: (:mod:`weftnet.ipam.allocator.hold_down`).
_BRIEF_S, _PATIENT_S = 0.5, 6.0


class Move(msgspec.Struct, frozen=True):
    """A change of the host's ring address in the network with this subnet."""

    subnet: IPv4Network
    old: IPv4Address
    new: IPv4Address

    def hops(self, plan: AddressPlan) -> dict[Address | None, Address]:
        """Map the host's former address to its new one, in each family."""
        old, new = (plan.addresses(IPv4Interface(each)) for each in (self.old, self.new))
        return {before.ip: after.ip for before, after in zip(old, new, strict=True)}


class Joined(msgspec.Struct, frozen=True):
    """The host's addresses in one network.

    ``own`` is the ring address in each family that is in use. ``anycast`` is the network's anycast
    gateway in each family, and is empty if there is none.
    """

    network: NamedNetwork
    ring_address: IPv4Address
    own: tuple[Interface, ...]
    anycast: tuple[Address, ...]

    @staticmethod
    def of(network: NamedNetwork, ring_address: IPv4Address, plan: AddressPlan) -> Joined:
        """Return the addresses that a host with this ring address has in ``network``."""
        own = plan.addresses(IPv4Interface((int(ring_address), network.subnet.prefixlen)))
        gateway = _anycast(network)
        shared = () if gateway is None else plan.addresses(IPv4Interface(gateway))
        return Joined(network, ring_address, own, tuple(each.ip for each in shared))

    @property
    def addresses(self) -> tuple[Interface, ...]:
        """All addresses that the bridge has for the network."""
        if self.ring_address == self.network.gateway:
            return self.own
        return (*self.own, *map(ip_interface, self.anycast))


class NetworkAddresses:
    """The addresses of the node's bridge in isolated networks."""

    def __init__(self, env: Environment) -> None:
        self._env, self._bridge = env, env.own
        self._plan = mapping_of(env.allocator).plan
        #: The isolated networks that the host has, by subnet.
        self._networks: dict[IPv4Network, NamedNetwork] = {}
        #: The host's addresses in each of these networks in which it has any.
        self.joined: dict[IPv4Network, Joined] = {}
        #: The entries of ``joined`` that have been applied to the rules and to the bridge.
        #: ``_index`` is the interface index that the bridge had at that time.
        self._ready: dict[IPv4Network, Joined] = {}
        self._index = 0
        self._has_addresses = True
        self._withdrawn: set[Address] = set()
        self._has_withdrawn = Trigger()
        #: Callbacks that reroute the containers during a move, while the bridge has both addresses.
        self.followers: list[Callable[[Move], Awaitable[None]]] = []
        self._moving = anyio.Lock()
        #: The ring address that the host is moving away from.
        self._leaving: IPv4Address | None = None
        #: The subnets that had no free address for the host.
        self._full: set[IPv4Network] = set()

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Set the networks that the host has. The next :meth:`reconcile` applies them."""
        self._networks = {each.subnet: _settings(each) for each in networks if each.isolated}
        self._full &= self._networks.keys()

    def unjoined(self) -> set[IPv4Network]:
        """Return the subnets of the networks in which the host has no address."""
        return self._networks.keys() - self._ready.keys()

    def is_gateway(self, ring_address: IPv4Address) -> bool:
        """Return whether a ring address is the configured gateway of one of these networks."""
        return any(each.gateway == ring_address for each in self._networks.values())

    async def join(
        self, network: NamedNetwork, ip_range: IPv4Network | None, timeout_s: float | None
    ) -> IPv4Address:
        """Give the host its addresses in a network, and return its ring address."""
        name = network.name
        if self._env.allocator is None or not network.isolated:
            raise ConfigError(f'the network "{name}" is not isolated; expose the host in it')
        subnet = self._networks.setdefault(network.subnet, _settings(network)).subnet
        if not await self._env.lookup(NETWORK_IDENT, subnet):
            await self._allocate(network, host_pool(subnet, ip_range), timeout_s)
        async with self._env.exclusive(shield=False):
            self._has_addresses = True
            latest, held = self._networks.get(subnet), await self._held()
            joined = self._match(held).get(subnet)
            if latest is None or latest.name != name or joined is None:
                raise RequestCancelledError(f'the network "{name}" was removed meanwhile')
            if self._ready.get(subnet) != joined or self._index != index_of(self._bridge):
                with anyio.CancelScope(shield=True):
                    await self._update(held)
        if not network.internal:
            self._enable_forwarding()
        return joined.ring_address

    async def _allocate(
        self, network: NamedNetwork, pool: IPv4Network, timeout_s: float | None
    ) -> None:
        """Allocate a ring address for the host in ``pool``.

        If no address is free and the network has an anycast gateway, mark the subnet as full
        instead of failing.

        Raises AllocationError.
        """
        if _anycast(network) is None:
            await self._env.ipam.allocate(NETWORK_IDENT, pool, timeout_s=timeout_s)
            return
        for wait_s in (_BRIEF_S, _PATIENT_S):
            try:
                await self._env.ipam.allocate(NETWORK_IDENT, pool, timeout_s=wait_s)
            except NoAddressError as err:
                # The IPAM ring may be stale and show free addresses at a peer that has none. So do
                # not wait again for a subnet that was already found to be full.
                if isinstance(err, PoolExhaustedError) or network.subnet in self._full:
                    break
            else:
                return
        self._full.add(network.subnet)

    async def move(self, old: IPv4Address) -> None:
        """Give up the ring address ``old``, and reroute the containers that use it.

        Raises:
            WeftError: no other address is free, or a container cannot be rerouted. The host then
                keeps ``old``.
        """
        async with self._moving:
            with self._env.ipam.giving_up(old):
                network = next((one for one in self._networks.values() if old in one.subnet), None)
                try:
                    if network is not None and old in await self._held():
                        await self._allocate(network, network.subnet, _PATIENT_S)
                        self._leaving = old
                        await self._reroute(network.subnet, old)
                    await self.release([old])
                finally:
                    self._leaving = None

    async def _reroute(self, subnet: IPv4Network, old: IPv4Address) -> None:
        async with self._env.exclusive(shield=False):
            await self._update(await self._held())
        if (joined := self.joined.get(subnet)) is not None:
            for follow in self.followers:
                await follow(Move(subnet, old, joined.ring_address))
            fields = kv(network=joined.network.name, addr=joined.ring_address, former=old)
            log.info("the host has left its address to a container", extra=fields)

    async def serve_contests(self) -> None:
        """Move whenever a container of any host needs this host's address, until cancelled."""
        while self._env.allocator is not None:
            ring_address = await self._env.allocator.next_contested()
            try:
                await self.move(ring_address)
            except WeftError as err:
                log.warning(
                    "cannot leave an address to a container", extra=kv(addr=ring_address, err=err)
                )
                await anyio.sleep(_BRIEF_S)

    async def load(self) -> None:
        """Fill ``joined`` from the allocator's records.

        The first packet filter rules that a new process applies then include these addresses.
        """
        if self._networks:
            present = await run_in_thread(kernel.read, self._bridge)
            own = filter(
                None, map(self._plan.ring_address, filterfalse(kernel.is_anycast, present))
            )
            self._full = {each.network for each in own if self.is_gateway(each.ip)}
            self.joined = self._match(await self._held())

    async def reconcile(self, ports: Ports | None) -> None:
        """Restore missing addresses, and release those of networks that the host no longer has.

        An address is kept while any container in ``ports`` is in its subnet. If ``ports`` is None,
        the containers are unknown, and all addresses are kept. The caller holds the lock.
        """
        if not (self._networks or self._has_addresses) or not index_of(self._bridge):
            return
        held = await self._held()
        left = await self._update(held)
        unused = set(held) - {each.ring_address for each in self.joined.values()}
        if ports is None or not unused:
            return
        subnets = {each.network for port in ports.values() for each in port.addresses}
        unused -= {ring_address_of(each.ip) for each in left if each.network in subnets}
        await self._release(unused)

    async def release(self, ring_addresses: Collection[IPv4Address]) -> None:
        """Give up ring addresses. The next attach to their networks allocates new ones."""
        async with self._env.exclusive(shield=False):
            await self._release(ring_addresses)

    async def announce_holders(self) -> None:
        """Announce the new holder of each anycast gateway that the host gave up, until cancelled.

        The host gives up a gateway when a container or an exposed host takes that address. The new
        holder's own announcement was dropped by this host's packet filter, so the neighbour caches
        of the local containers must be corrected.
        """
        async with anyio.create_task_group() as tasks:
            while True:
                await self._has_withdrawn.wait()
                while self._withdrawn:
                    tasks.start_soon(self._announce_holder, self._withdrawn.pop())

    async def _announce_holder(self, gateway: Address) -> None:
        with suppress(NetlinkError):  # After a failure, the stale cache entries expire anyway.
            # Remove the cache entry of any earlier holder.
            await run_in_thread(kernel.forget_neighbour, self._bridge, gateway)
            for pause_s in _RESOLVE_S:
                await anyio.sleep(pause_s)
                mac = await run_in_thread(kernel.resolve, self._bridge, gateway)
                if any(gateway in each.anycast for each in self.joined.values()):
                    return
                if mac is not None:
                    self._env.announce([gateway], mac)
                    return

    async def _held(self) -> list[IPv4Address]:
        return [each.ip for each in await self._env.lookup(NETWORK_IDENT)]

    def _match(self, held: list[IPv4Address]) -> dict[IPv4Network, Joined]:
        """Assign the ``held`` ring addresses to their networks. Each network uses its oldest."""
        held = [each for each in held if each != self._leaving]
        lengths = {each.subnet.prefixlen for each in self._networks.values()}
        by_prefix = {
            (int(address) >> 32 - bits, bits): address for address in held[::-1] for bits in lengths
        }
        found = {}
        for subnet, network in self._networks.items():
            bits = network.subnet.prefixlen
            ring_address = by_prefix.get((int(network.subnet.network_address) >> 32 - bits, bits))
            if ring_address := ring_address or (
                _anycast(network) if subnet in self._full else None
            ):
                known = self.joined.get(subnet)
                if known is None or (known.network, known.ring_address) != (network, ring_address):
                    known = Joined.of(network, ring_address, self._plan)
                found[subnet] = known
        return found

    async def _update(self, held: list[IPv4Address]) -> set[Interface]:
        """Make the rules and the bridge agree with the ``held`` ring addresses.

        Return the bridge's addresses that are still held but are not in use for any network.
        """
        index, joined = index_of(self._bridge), self._match(held)
        wanted = {address for each in joined.values() for address in each.addresses}
        present = await run_in_thread(kernel.read, self._bridge)
        spare = set(held) - {each.ring_address for each in joined.values()}
        left = {each for each in present - wanted if ring_address_of(each.ip) in spare}
        self._has_addresses = bool(held or present)
        if gone := present - wanted - left:
            await run_in_thread(kernel.remove, self._bridge, gone)
        if not joined == self.joined == self._ready:
            self.joined = joined
            await self._env.apply_rules(self._bridge)
        if missing := wanted - present:
            await self._add(missing)
        if index != self._index and wanted:
            await run_in_thread(kernel.remove_stale_labels)
        self._ready, self._index = joined, index
        gateways = {each.network.gateway for each in joined.values()} if gone else ()
        if withdrawn := {each.ip for each in gone if ring_address_of(each.ip) in gateways}:
            self._withdrawn |= withdrawn
            self._has_withdrawn.set()
        return left

    async def _add(self, missing: set[Interface]) -> None:
        if ipv6_problem(self._bridge):  # Skip IPv6 if it is disabled. The status warns of that.
            missing = {each for each in missing if each.version == 4}
        if added := await run_in_thread(kernel.add, self._bridge, missing):
            self._env.announce([each.ip for each in added])

    async def _release(self, ring_addresses: Collection[IPv4Address]) -> None:
        if ring_addresses:
            await self._update([each for each in await self._held() if each not in ring_addresses])
            for each in ring_addresses:
                with suppress(NotHeldError):
                    await self._env.release(NETWORK_IDENT, each)

    def _enable_forwarding(self) -> None:
        for family in self._plan.families:
            with suppress(OSError):  # status warns while forwarding is off
                if changes := forwarding.enable_if_safe(family, self._bridge):
                    log.info("forwarding enabled", extra=kv(reason=", ".join(changes)))


def _anycast(network: NamedNetwork) -> IPv4Address | None:
    """Return a network's gateway if every host responds at that address."""
    return None if network.gateway_held else network.gateway


def _settings(network: NamedNetwork) -> NamedNetwork:
    """Return ``network`` without the fields that describe other hosts, which do not matter here."""
    return msgspec.structs.replace(
        network, foreign_addresses=frozenset(), hosts=frozenset(), foreign_ranges=()
    )


def ring_addresses_in_networks(bridge: str, plan: AddressPlan, universe: Range) -> list[Allocation]:
    """Read the host's own ring addresses from the bridge, in case the state file was lost."""
    own = (each for each in kernel.read(bridge) if not kernel.is_anycast(each))
    return [
        Allocation(int(each), each.network.prefixlen, NETWORK_IDENT, is_container=False)
        for each in filter(None, map(plan.ring_address, own))
        if universe.contains(int(each)) or plan.custom.slot_of(each.ip)
    ]
