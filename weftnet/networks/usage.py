"""What this host's addresses mean to other hosts: members, outsiders and gateways. Sans-IO.

Source of truth: docs/protocol/networks.md#members.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Collection, Iterable

from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.idents import NETWORK_IDENT, exposed_bridge
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.store import Allocation
from weftnet.networks.catalogue import Catalogue
from weftnet.networks.subnets import subnet_of
from weftnet.networks.wire import LIST_MAX, Settings, Usage


class _Role(enum.Enum):
    MEMBER = enum.auto()
    GATEWAY = enum.auto()
    OUTSIDER = enum.auto()
    UNNAMED = enum.auto()


class LocalUsage:
    """The addresses of this host. Most need no record, and cost only a look-up."""

    def __init__(self, catalogue: Catalogue) -> None:
        #: The host's part of the ring. Call :meth:`reclassify` after a change.
        self.owned = RangeSet()
        self._catalogue = catalogue
        self._own: dict[Cidr, Settings] = {}
        self._allocations: dict[int, Allocation] = {}
        self._attached: dict[object, list[tuple[int, int]]] = {}
        #: The interface and the subnet of each address of a container.
        self._interfaces: dict[int, tuple[object, Cidr]] = {}
        self._roles: dict[int, list[tuple[Cidr, _Role]]] = {}

    def allocated(self, gone: Collection[int], new: Collection[Allocation]) -> bool:
        """Follow the allocator; return whether :meth:`usages` may have changed."""
        for addr in gone:
            self._allocations.pop(addr, None)
        self._allocations.update((each.addr, each) for each in new)
        return self._classify((*gone, *(each.addr for each in new)))

    def set_interface(self, key: object, addresses: list[tuple[int, int]]) -> bool:
        """Set the addresses of an interface; return whether :meth:`usages` may have changed."""
        before = self._attached.pop(key, [])
        for addr, _ in before:
            if addr in self._interfaces and self._interfaces[addr][0] == key:
                del self._interfaces[addr]
        if addresses:
            self._attached[key] = addresses
        for addr, prefix_len in reversed(addresses):  # IPv4 is first, and decides
            self._interfaces[addr] = key, subnet_of(addr, prefix_len)
        return self._classify(addr for addr, _ in (*before, *addresses))

    def has_containers(self, subnet: Cidr) -> bool:
        """Return whether a container is attached to a subnet."""
        return any(each == subnet for _, each in self._interfaces.values())

    def reclassify(self, own: Iterable[Settings]) -> None:
        """Follow a change of the networks, of which this host has ``own``."""
        self._own = {one.subnet: one for one in own}
        self._classify({*self._allocations, *self._interfaces})

    def usages(self) -> dict[str, Usage]:
        """Return the records of this host, by key."""
        having: dict[tuple[Cidr, _Role], list[int]] = defaultdict(list)
        for addr, roles in sorted(self._roles.items()):
            for each in roles:
                having[each].append(addr)
        found = {}
        for subnet in {*self._own, *(subnet for subnet, _ in having)}:
            members = having.get((subnet, _Role.MEMBER), [])
            network = self._network(subnet) if members or subnet in self._own else None
            ranges = [] if network is None else self._owned_in(network)
            if members:
                ranges = list(RangeSet((*ranges, *(Range(addr, addr + 1) for addr in members))))
            outsiders = having.get((subnet, _Role.OUTSIDER), [])
            is_unnamed = (subnet, _Role.UNNAMED) in having
            if network is not None or outsiders or is_unnamed:
                found[str(subnet)] = Usage(
                    subnet,
                    "" if network is None else network.name,
                    tuple((start, end - 1) for start, end in ranges[:LIST_MAX]),
                    (subnet, _Role.GATEWAY) in having,
                    tuple(outsiders[:LIST_MAX]),
                    is_unnamed,
                )
        return found

    def _owned_in(self, network: Settings) -> list[Range]:
        """List the addresses of a network that stand for numbers of this host."""
        offset = network.window.addr - network.slot if network.slot else 0
        owned = self.owned.clipped(network.numbers.range)
        return [Range(start + offset, end + offset) for start, end in owned]

    def _network(self, subnet: Cidr) -> Settings | None:
        """Return the isolated network of a subnet; this host may have it as an open one."""
        if (network := self._catalogue.enforced.get(subnet)) or subnet not in self._own:
            return network
        named = self._catalogue.by_name[self._own[subnet].name]
        return next((one for one in named if one.isolated and one.subnet == subnet), None)

    def _classify(self, addrs: Iterable[int]) -> bool:
        has_changed = False
        for addr in addrs:
            roles = self._roles_of(addr)
            has_changed |= roles != self._roles.pop(addr, [])
            if roles:
                self._roles[addr] = roles
        return has_changed

    def _roles_of(self, addr: int) -> list[tuple[Cidr, _Role]]:
        if (subnet := self._subnet(addr)) is None:
            return []
        if (network := self._network(subnet)) is None:
            around = filter(self._catalogue.space.is_own, self._catalogue.around(Cidr(addr, 32)))
            roles = [(each, _Role.OUTSIDER) for each in around]
            # the host's own address outlasts its network by a moment
            is_left = addr in self._allocations and self._allocations[addr].ident == NETWORK_IDENT
            if not is_left and subnet not in self._own and self._catalogue.space.is_own(subnet):
                roles.append((subnet, _Role.UNNAMED))
            return roles
        roles = [(subnet, _Role.GATEWAY)] if addr == network.gateway else []
        if subnet not in self._own or not any(
            one.contains(addr) for one in self._owned_in(network)
        ):
            roles.append((subnet, _Role.MEMBER))
        return roles

    def _subnet(self, addr: int) -> Cidr | None:
        """Return the subnet of the interface that has an address, or is about to get it."""
        if addr in self._interfaces:
            return self._interfaces[addr][1]
        if (allocation := self._allocations.get(addr)) is None:
            return None
        subnet = subnet_of(addr, allocation.prefix_len)
        if exposed_bridge(allocation.ident) is not None:
            return subnet
        # an address from a network's IP range is allocated with the prefix length of that range
        return next((each for each in self._catalogue.around(subnet) if each in self._own), subnet)
