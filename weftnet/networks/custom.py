"""The custom subnets of a node's networks, that is, subnets outside the address range or prefix.

This module keeps the node's address plan up to date with these subnets. It also checks for address
conflicts in them, which the IPAM ring cannot prevent. :mod:`weftnet.base.custom_subnets` defines
the terms *slot* and *window*. A *ring address* is an address of the range, as the ring records it.

Ref: docs/protocol/networks.md#custom-subnets.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from ipaddress import IPv4Address, IPv4Network

from weftnet.base.address_plan import AddressPlan
from weftnet.base.custom_subnets import Slot
from weftnet.base.errors import ClaimConflictError, ConfigError
from weftnet.base.ip import Interface, Network
from weftnet.contract.networks import DEFAULT_NETWORK
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.allocator.outside import FORM, OutsideLists
from weftnet.ipam.mapping import cidr_of, from_ring
from weftnet.ipam.store import Allocation, IpamChange
from weftnet.mesh.interface import Mesh
from weftnet.networks.core import NetworkCore
from weftnet.networks.wire import Settings

#: A function that raises ConfigError if the host has another route to a part of a subnet.
CheckRoutes = Callable[[Network], Awaitable[None]]


def fill_plan(
    plan: AddressPlan,
    own: Iterable[Settings],
    others: Iterable[Settings] = (),
    former: Iterable[Slot] = (),
) -> None:
    """Set the custom subnets of an address plan.

    The plan gets the slots of the networks ``own``, the ``former`` slots that are still in use, and
    the IPv6 subnets of both ``own`` and ``others``.
    """
    own = list(own)
    ipv6 = {IPv4Network(one.subnet): six for one in (*others, *own) if (six := one.ipv6)}
    slots = (*former, *filter(None, (one.as_slot() for one in own)))
    plan.custom.replace(slots, {} if plan.prefix is None else ipv6)


class CustomNetworks:
    """The owner of the custom subnets in ``plan``. Call :meth:`update` when the networks change."""

    def __init__(
        self, plan: AddressPlan, core: NetworkCore, mesh: Mesh, check_routes: CheckRoutes | None
    ) -> None:
        #: The custom subnets that only other hosts have.
        self.absent: set[Network] = set()
        self._plan = plan
        self._core = core
        self._mesh = mesh
        self._check_routes = check_routes
        #: For each allocated ring address in a slot, the container's address in the custom subnet.
        self._in_slots: dict[int, int] = {}
        #: The slots of removed networks that still have allocations. These are freed shortly.
        self._former: list[Slot] = []

    def update(self) -> None:
        """Update the address plan and :attr:`absent` from the networks of all hosts."""
        core = self._core
        own = {IPv4Network(each.subnet) for each in core.own if each.slot}
        self._former = [
            one
            for one in self._plan.custom.slots
            if one.subnet not in own
            and any(map(cidr_of(one.ring_subnet).range.contains, self._in_slots))
        ]
        others = [one for one in core.networks if one not in core.own]
        winners = (one for one in others if one not in core.catalogue.lost_to)
        fill_plan(self._plan, core.own, winners, self._former)
        ours = [span for one in core.own for span in one.ranges()]
        self.absent = {
            each
            for one in others
            for each in one.custom_subnets()
            if not any(map(Range(int(each[0]), int(each[-1]) + 1).overlaps, ours))
        }

    def in_addresses(self, change: IpamChange) -> tuple[list[int], list[Allocation]]:
        """Return the addresses that a change of the allocator has freed and allocated.

        A ring address in a slot is translated to its address in the custom subnet.
        """
        replaced = (one.addr for one in change.allocations if one.addr in self._in_slots)
        gone = [self._in_slots.pop(one, one) for one in (*change.addrs_gone, *replaced)]
        allocations = []
        for one in change.allocations:
            found = from_ring(self._plan, Cidr(one.addr, one.prefix_len))
            if found.addr != one.addr:
                self._in_slots[one.addr] = found.addr
            allocations.append(Allocation(*found, one.ident, one.is_container))
        if self._former:
            self.update()
        return gone, allocations

    async def check_routes(self, subnet: Network) -> None:
        """Raise ConfigError if this host has another route to a part of a subnet."""
        if self._check_routes is not None:
            await self._check_routes(subnet)

    async def check_network(self, network: Settings, outside: OutsideLists) -> None:
        """Raise ConfigError if this host is to get a network whose custom subnets are in use."""
        prefix = self._plan.prefix
        if network.ipv6 is not None and prefix is not None and network.ipv6.overlaps(prefix):
            raise ConfigError(
                f"the subnet {network.ipv6} overlaps the nodes' prefix {prefix}; give another one"
            )
        for each in network.custom_subnets():
            await self.check_routes(each)
        if network.slot and network not in self._core.catalogue.claims:
            lists = outside.lists().items()
            used = (addr for (_, form), addrs in lists if form == FORM for addr in addrs)
            if addr := next(filter(network.subnet.range.contains, used), None):
                raise ConfigError(
                    f'a container or host on the network "{DEFAULT_NETWORK}" has the address '
                    f"{IPv4Address(addr)} of {network.subnet}; detach it, or give another subnet"
                )

    def check_unused(self, addresses: Iterable[Interface]) -> None:
        """Raise ClaimConflictError if a container on another reachable host uses an address.

        Only the ``addresses`` in a custom subnet that the ring does not allocate are checked.
        """
        for address in filter(self._lacks_number, addresses):
            for peer, endpoints in self._core.endpoints.items():
                for one in endpoints if peer != self._core.name else ():
                    if address in one.addresses and self._mesh.routes.frame_hop(peer):
                        host = known.nick if (known := self._mesh.peers.get(peer)) else peer
                        raise ClaimConflictError(
                            f"address {address} is in use by container {one.label} on {host}"
                        )

    def _lacks_number(self, address: Interface) -> bool:
        custom = self._plan.custom
        if (ring_address := self._plan.ring_address(address.ip)) is None:
            return custom.pair_of(address.ip) is not None
        return (
            slot := custom.slot_of(ring_address)
        ) is not None and ring_address not in slot.window
