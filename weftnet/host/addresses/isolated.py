"""The host's addresses in isolated networks: one of its own in each, and anycast gateways.

The allocator's record of a number is the only stored state. An address is recorded, given rules,
and added, in this order, and is removed in the reverse order.

The host's own address yields to a container that needs it. The host then takes another one, or in a
full subnet has only the anycast gateway's, which does not reach other hosts.

Source of truth: docs/protocol/packet-filter.md#addresses-in-named-networks.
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
from weftnet.base.names import Mac
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.contract.networks import NamedNetwork
from weftnet.host.firewall.ports import Ports
from weftnet.ipam.address import Range
from weftnet.ipam.idents import NETWORK_IDENT
from weftnet.ipam.mapping import host_pool, ring_address_of
from weftnet.ipam.service import IpamService, mapping_of
from weftnet.ipam.store import Allocation
from weftnet.linux import network_addresses as kernel
from weftnet.linux.devices import index_of
from weftnet.linux.settings import forwarding
from weftnet.linux.settings.ipv6 import ipv6_problem

log = logging.getLogger(__name__)

_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")
#: The pauses before each attempt to resolve the new holder of a gateway address.
_RESOLVE_S: Final = (0.0, 0.1, 0.4, 0.6, 1.0, 1.0, 2.0)
#: The waits for an address: of a peer that responds, and for a hold-down or a silent peer.
_BRIEF_S, _PATIENT_S = 0.5, 6.0


class Move(msgspec.Struct, frozen=True):
    """A change of the host's number in the network with this subnet."""

    subnet: IPv4Network
    old: IPv4Address
    new: IPv4Address

    def hops(self, plan: AddressPlan) -> dict[Address | None, Address]:
        """Return the new address for the former one of each family."""
        old, new = (plan.addresses(IPv4Interface(each)) for each in (self.old, self.new))
        return {one.ip: other.ip for one, other in zip(old, new, strict=True)}


class Joined(msgspec.Struct, frozen=True):
    """The host in a network: its number, the addresses for that, and those of the gateway."""

    network: NamedNetwork
    number: IPv4Address
    own: tuple[Interface, ...]
    anycast: tuple[Address, ...]

    @staticmethod
    def of(network: NamedNetwork, ring_address: IPv4Address, plan: AddressPlan) -> Joined:
        """Return what a host with this number has in a network."""
        own = plan.addresses(IPv4Interface((int(ring_address), network.subnet.prefixlen)))
        gateway = _anycast(network)
        shared = () if gateway is None else plan.addresses(IPv4Interface(gateway))
        return Joined(network, ring_address, own, tuple(each.ip for each in shared))

    @property
    def addresses(self) -> tuple[Interface, ...]:
        """All that the bridge has for the network."""
        if self.number == self.network.gateway:
            return self.own
        return (*self.own, *map(ip_interface, self.anycast))


class NetworkAddresses:
    """The addresses of ``bridge`` in isolated networks.

    ``announce`` tells neighbours that addresses are at a MAC address; None is the bridge's.
    """

    def __init__(
        self,
        bridge: str,
        allocator: IpamService | None,
        apply_rules: Callable[[], Awaitable[None]],
        announce: Callable[[Collection[Address], Mac | None], None],
    ) -> None:
        self._bridge = bridge
        self._allocator = allocator
        self._plan = mapping_of(allocator).plan
        self._apply_rules = apply_rules
        self._announce = announce
        #: The isolated networks that the host has, and those in which it has a number, by subnet.
        self._networks: dict[IPv4Network, NamedNetwork] = {}
        self.joined: dict[IPv4Network, Joined] = {}
        #: The entries of ``joined`` that rules and bridge have, and that bridge's interface index.
        self._ready: dict[IPv4Network, Joined] = {}
        self._index = 0
        self._has_addresses = True
        self._withdrawn: set[Address] = set()
        self._has_withdrawn = Trigger()
        self._lock = anyio.Lock()
        #: They reroute the host's containers during a move, while the bridge has both addresses.
        self.followers: list[Callable[[Move], Awaitable[None]]] = []
        self._moving = anyio.Lock()
        #: The number that the host is leaving, and the subnets that had no number left for it.
        self._leaving: IPv4Address | None = None
        self._full: set[IPv4Network] = set()

    def set_networks(self, networks: Iterable[NamedNetwork]) -> None:
        """Set the networks that the host has, for the next round."""
        self._networks = {each.subnet: _settings(each) for each in networks if each.isolated}
        self._full &= self._networks.keys()

    def unjoined(self) -> set[IPv4Network]:
        """Return the subnets of the networks in which the host has no address."""
        return self._networks.keys() - self._ready.keys()

    def is_gateway(self, ring_address: IPv4Address) -> bool:
        """Return whether a number is the given gateway of one of these networks."""
        return any(each.gateway == ring_address for each in self._networks.values())

    async def join(
        self, network: NamedNetwork, ip_range: IPv4Network | None, timeout_s: float | None
    ) -> IPv4Address:
        """Give the host its addresses in a network; return its own number."""
        name, allocator = network.name, self._allocator
        if allocator is None or not network.isolated:
            raise ConfigError(f'the network "{name}" is not isolated; expose the host in it')
        subnet = self._networks.setdefault(network.subnet, _settings(network)).subnet
        if not await allocator.lookup(NETWORK_IDENT, subnet):
            await self._allocate(allocator, network, host_pool(subnet, ip_range), timeout_s)
        async with self._lock:
            self._has_addresses = True
            latest, held = self._networks.get(subnet), await self._held()
            one = self._match(held).get(subnet)
            if latest is None or latest.name != name or one is None:
                raise RequestCancelledError(f'the network "{name}" was removed meanwhile')
            if self._ready.get(subnet) != one or self._index != index_of(self._bridge):
                with anyio.CancelScope(shield=True):
                    await self._update(held)
        if not network.internal:
            self._enable_forwarding()
        return one.number

    async def _allocate(
        self,
        allocator: IpamService,
        network: NamedNetwork,
        pool: IPv4Network,
        timeout_s: float | None,
    ) -> None:
        """Allocate a number, or note that the anycast gateway has to do. Raises AllocationError."""
        if _anycast(network) is None:
            await allocator.allocate(NETWORK_IDENT, pool, timeout_s=timeout_s)
            return
        for wait_s in (_BRIEF_S, _PATIENT_S):
            try:
                await allocator.allocate(NETWORK_IDENT, pool, timeout_s=wait_s)
            except NoAddressError as err:
                # the ring may still show free addresses of a peer that has none
                if isinstance(err, PoolExhaustedError) or network.subnet in self._full:
                    break
            else:
                return
        self._full.add(network.subnet)

    async def move(self, old: IPv4Address) -> None:
        """Give up a number, and reroute the containers that use it.

        Raises:
            WeftError: no other number is free, or a container cannot be rerouted. The number stays.
        """
        if (allocator := self._allocator) is None:
            return
        async with self._moving:
            with allocator.giving_up(old):
                network = next((one for one in self._networks.values() if old in one.subnet), None)
                try:
                    if network is not None and old in await self._held():
                        await self._allocate(allocator, network, network.subnet, _PATIENT_S)
                        self._leaving = old
                        await self._reroute(network.subnet, old)
                    await self.release([old])
                finally:
                    self._leaving = None

    async def _reroute(self, subnet: IPv4Network, old: IPv4Address) -> None:
        async with self._lock:
            await self._update(await self._held())
        if (joined := self.joined.get(subnet)) is not None:
            for follow in self.followers:
                await follow(Move(subnet, old, joined.number))
            fields = kv(network=joined.network.name, addr=joined.number, former=old)
            log.info("the host has left its address to a container", extra=fields)

    async def serve_contests(self) -> None:
        """Move whenever a container of any host needs this host's address, until cancelled."""
        while self._allocator is not None:
            number = await self._allocator.next_contested()
            try:
                await self.move(number)
            except WeftError as err:
                log.warning(
                    "cannot leave an address to a container", extra=kv(addr=number, err=err)
                )
                await anyio.sleep(_BRIEF_S)

    async def load(self) -> None:
        """Fill ``joined`` from the records, so that the first rules of a process are complete."""
        if self._networks:
            present = await run_in_thread(kernel.read, self._bridge)
            own = filter(
                None, map(self._plan.ring_address, filterfalse(kernel.is_anycast, present))
            )
            self._full = {each.network for each in own if self.is_gateway(each.ip)}
            self.joined = self._match(await self._held())

    async def reconcile(self, ports: Ports | None) -> None:
        """Restore missing addresses, and release those of networks that the host no longer has.

        An address stays while one of ``ports`` is in its subnet, and while these are unknown.
        """
        async with self._lock:
            if not (self._networks or self._has_addresses) or not index_of(self._bridge):
                return
            held = await self._held()
            left = await self._update(held)
            unused = set(held) - {each.number for each in self.joined.values()}
            if ports is None or not unused:
                return
            subnets = {each.network for port in ports.values() for each in port.addresses}
            unused -= {ring_address_of(each.ip) for each in left if each.network in subnets}
            await self._release(unused)

    async def release(self, ring_addresses: Collection[IPv4Address]) -> None:
        """Give up numbers; the next container of their networks makes the host take others."""
        async with self._lock:
            await self._release(ring_addresses)

    async def announce_holders(self) -> None:
        """Point neighbour caches to the holder of each withdrawn gateway, until cancelled.

        The holder has announced itself while the packet filter kept that from this host.
        """
        async with anyio.create_task_group() as tasks:
            while True:
                await self._has_withdrawn.wait()
                while self._withdrawn:
                    tasks.start_soon(self._announce_holder, self._withdrawn.pop())

    async def _announce_holder(self, gateway: Address) -> None:
        with suppress(NetlinkError):  # the caches also expire
            await run_in_thread(kernel.forget_neighbour, self._bridge, gateway)  # an earlier holder
            for pause_s in _RESOLVE_S:
                await anyio.sleep(pause_s)
                mac = await run_in_thread(kernel.resolve, self._bridge, gateway)
                if any(gateway in each.anycast for each in self.joined.values()):
                    return
                if mac is not None:
                    self._announce([gateway], mac)
                    return

    async def _held(self) -> list[IPv4Address]:
        allocator = self._allocator
        found = await allocator.lookup(NETWORK_IDENT, _EVERYWHERE) if allocator else []
        return [each.ip for each in found]

    def _match(self, held: list[IPv4Address]) -> dict[IPv4Network, Joined]:
        """Find the oldest number in each network."""
        held = [each for each in held if each != self._leaving]
        lengths = {each.subnet.prefixlen for each in self._networks.values()}
        numbers = {(int(one) >> 32 - bits, bits): one for one in held[::-1] for bits in lengths}
        found = {}
        for subnet, network in self._networks.items():
            bits = network.subnet.prefixlen
            number = numbers.get((int(network.subnet.network_address) >> 32 - bits, bits))
            if number := number or (_anycast(network) if subnet in self._full else None):
                known = self.joined.get(subnet)
                if known is None or (known.network, known.number) != (network, number):
                    known = Joined.of(network, number, self._plan)
                found[subnet] = known
        return found

    async def _update(self, held: list[IPv4Address]) -> set[Interface]:
        """Make rules and bridge agree with the records; return the addresses of no network."""
        index, joined = index_of(self._bridge), self._match(held)
        wanted = {address for each in joined.values() for address in each.addresses}
        present = await run_in_thread(kernel.read, self._bridge)
        spare = set(held) - {each.number for each in joined.values()}
        left = {each for each in present - wanted if ring_address_of(each.ip) in spare}
        self._has_addresses = bool(held or present)
        if gone := present - wanted - left:
            await run_in_thread(kernel.remove, self._bridge, gone)
        if not joined == self.joined == self._ready:
            self.joined = joined
            await self._apply_rules()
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
        if ipv6_problem(self._bridge):  # status warns of it
            missing = {each for each in missing if each.version == 4}
        if added := await run_in_thread(kernel.add, self._bridge, missing):
            self._announce([each.ip for each in added], None)

    async def _release(self, ring_addresses: Collection[IPv4Address]) -> None:
        if ring_addresses and self._allocator is not None:
            await self._update([each for each in await self._held() if each not in ring_addresses])
            for each in ring_addresses:
                with suppress(NotHeldError):
                    await self._allocator.free(NETWORK_IDENT, each)

    def _enable_forwarding(self) -> None:
        for family in self._plan.families:
            with suppress(OSError):  # status warns while forwarding is off
                if changes := forwarding.enable_if_safe(family, self._bridge):
                    log.info("forwarding enabled", extra=kv(reason=", ".join(changes)))


def _anycast(network: NamedNetwork) -> IPv4Address | None:
    """Return a network's gateway if every host responds at that address."""
    return None if network.gateway_held else network.gateway


def _settings(network: NamedNetwork) -> NamedNetwork:
    """Leave out what changes with other hosts, and does not concern this one's addresses."""
    return msgspec.structs.replace(
        network, foreign_addresses=frozenset(), hosts=frozenset(), foreign_ranges=()
    )


def ring_addresses_in_networks(bridge: str, plan: AddressPlan, universe: Range) -> list[Allocation]:
    """Read the host's own numbers from the bridge, in case that the state file was lost."""
    own = (each for each in kernel.read(bridge) if not kernel.is_anycast(each))
    return [
        Allocation(int(each), each.network.prefixlen, NETWORK_IDENT, is_container=False)
        for each in filter(None, map(plan.ring_address, own))
        if universe.contains(int(each)) or plan.custom.slot_of(each.ip)
    ]
