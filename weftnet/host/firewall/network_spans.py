"""Describes the isolated networks as spans of addresses, for the packet filter. Sans-IO.

A *span* is a run of consecutive addresses. Most spans here are of *ring addresses*: IPv4 addresses
as the IPAM ring records them. A container's *mapped* IPv6 address is the overlay's IPv6 prefix,
followed by its ring address. A *custom* subnet lies outside the allocation range or the IPv6
prefix. A *foreign address* lies in an isolated subnet, but its interface is on no isolated network.

Ref: docs/protocol/packet-filter.md#isolated-networks.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Any, Final

from weftnet.base.address_plan import AddressPlan
from weftnet.base.custom_subnets import ipv6_in
from weftnet.base.ip import Address, Family, Interface, Network
from weftnet.contract.networks import NamedNetwork
from weftnet.host.firewall.ports import Port

#: The first and the last of consecutive addresses, as integers.
Span = tuple[int, int]
Spans = tuple[Span, ...]

#: A solicited-node group ends in the last 24 bits of its address (RFC 4291, section 2.7.1).
_SOLICITED: Final = int(IPv6Address("ff02::1:ff00:0"))
_SOLICITED_MASK: Final = 0xFFFFFF


@dataclass(frozen=True)
class Isolation:
    """The isolated networks of all hosts. Spans are of IPv4 addresses, sorted and merged.

    - ``subnets``: the addresses of each network, which are its subnet without foreign addresses.
    - ``named``: the addresses of all isolated networks.
    - ``internal``: the addresses of the internal networks, which have no outbound access.
    - ``foreign_addresses``, ``foreign_ranges``: see :class:`NamedNetwork`.
    - ``subnets6``: the custom IPv6 subnets of this host's networks.
    - ``contested``: those of ``subnets6`` that another network may use too. Such a subnet is
      treated like ``foreign_ranges``: the network's members exchange no packets with it.
    - ``absent``: the custom subnets that only other hosts have. This host may use the same subnets
      on a LAN or a bridge, so it only keeps their traffic from crossing the router's port.
    """

    plan: AddressPlan
    universe: IPv4Network
    subnets: Mapping[IPv4Network, Spans]
    named: Spans
    internal: Spans
    foreign_addresses: Spans
    foreign_ranges: Spans
    subnets6: Mapping[IPv4Network, IPv6Network]
    contested: tuple[IPv6Network, ...]
    absent: tuple[Network, ...]

    @staticmethod
    def of(
        plan: AddressPlan,
        universe: IPv4Network,
        enforced: Iterable[NamedNetwork],
        others: Iterable[NamedNetwork] = (),
        closed: frozenset[IPv4Address] = frozenset(),
        absent: Collection[Network] = (),
    ) -> Isolation | None:
        """Describe the networks ``enforced``, or return None if there is nothing to isolate.

        The subnets in ``enforced`` must not overlap each other, but those in ``others`` may overlap
        them. The networks in ``others`` have no members on this host, but their frames must still
        be recognised as belonging to an isolated network. ``closed`` are the addresses of
        containers on networks that are internal but not isolated.
        """
        ours = {each.subnet: each for each in enforced}
        if not (ours or closed or absent):
            return None
        overlapping = (
            network
            for network in others
            if network.subnet not in ours and network.subnet not in absent
        )
        every = [*ours.values(), *overlapping]
        subnets6 = {
            network.subnet: network.subnet6
            for network in ours.values()
            if network.subnet6 and network.subnet6 not in absent and plan.prefix
        }
        spans = {each.subnet: _addresses(each) for each in every if each.isolated}
        internal = (span for each in ours.values() if each.internal for span in spans[each.subnet])
        return Isolation(
            plan,
            universe,
            {subnet: spans[subnet] for subnet in ours},
            merged(span for each in spans.values() for span in each),
            merged((*internal, *singles(closed))),
            singles(address for each in ours.values() for address in each.foreign_addresses),
            merged((int(a), int(b)) for each in ours.values() for a, b in each.foreign_ranges),
            subnets6,
            tuple(subnet6 for subnet, subnet6 in subnets6.items() if ours[subnet].conflict),
            tuple(sorted(absent, key=span_of)),
        )

    @property
    def families(self) -> tuple[Family, ...]:
        """The families in which containers of any host may have addresses of the range."""
        return (Family.IPV4,) if self.plan.prefix is None else tuple(Family)

    def range_in(self, family: Family) -> Network:
        """Return the allocation range for IPv4, or the corresponding mapped addresses for IPv6."""
        return self.universe if family is Family.IPV4 else self.plan.mapped(self.universe)

    def spans_in(self, family: Family, ring_spans: Spans) -> Spans:
        """Convert spans of ring addresses to a family. For IPv6, return the mapped addresses."""
        base = 0 if family is Family.IPV4 else int(self.plan.mapped(IPv4Address(0)))
        return tuple((base | first, base | last) for first, last in ring_spans)

    def addresses_in(self, family: Family, ring_spans: Spans) -> Spans:
        """Return :meth:`spans_in`, plus the corresponding addresses in custom IPv6 subnets.

        If the spans cover a whole network, the result includes its whole custom subnet, because a
        container may have been given any fixed address in that subnet.
        """
        found = list(self.spans_in(family, ring_spans))
        for subnet, subnet6 in self.subnets6.items() if family is Family.IPV6 else ():
            start, end = span_of(subnet)
            parts = [(max(a, start), min(b, end)) for a, b in ring_spans if a <= end and start <= b]
            if tuple(parts) == self.subnets[subnet]:
                found.append(span_of(subnet6))
            else:
                found += (
                    (int(ipv6_in(subnet6, IPv4Address(a))), int(ipv6_in(subnet6, IPv4Address(b))))
                    for a, b in parts
                )
        return merged(found)

    @cached_property
    def custom(self) -> Spans:
        """The IPv4 addresses of this host's networks that are outside the range."""
        return merged(span_of(each) for each in self.subnets if not each.overlaps(self.universe))

    def has_custom(self, family: Family) -> bool:
        """Return whether this host's networks have addresses of a family outside the range."""
        return bool(self.custom or (family is Family.IPV6 and self.subnets6))

    def ranges_in(self, family: Family) -> Spans:
        """Return the range together with the custom subnets of this host's networks."""
        spans6 = map(span_of, self.subnets6.values()) if family is Family.IPV6 else ()
        return merged((*self.spans_in(family, (span_of(self.universe), *self.custom)), *spans6))

    def absent_in(self, family: Family) -> Spans:
        """Return the addresses that a family has in the subnets ``absent``."""
        ring_spans = tuple(span_of(each) for each in self.absent if each.version == 4)
        spans6 = (span_of(each) for each in self.absent if each.version == family.version == 6)
        return merged((*self.spans_in(family, ring_spans), *spans6))

    def subnet_of(self, address: Interface) -> IPv4Network | None:
        """Return the subnet of the network that an interface with this address is on."""
        return self._by_network.get(address.network)

    @cached_property
    def _by_network(self) -> dict[Network, IPv4Network]:
        found: dict[Network, IPv4Network] = {each: each for each in self.subnets}
        if self.plan.prefix is not None:
            found |= {self.subnets6.get(one) or self.plan.mapped(one): one for one in self.subnets}
        return found

    @cached_property
    def _prefix_lens(self) -> set[int]:
        return {each.prefixlen for each in self.subnets}

    def subnet_with(self, address: Address) -> IPv4Network | None:
        """Return the subnet of the network to which an address belongs."""
        if (ring_address := self.plan.ring_address(address)) is None:
            return None
        for length in self._prefix_lens:
            subnet = IPv4Network((int(ring_address), length), strict=False)
            if any(
                first <= int(ring_address) <= last for first, last in self.subnets.get(subnet, ())
            ):
                return subnet
        return None

    def open_addresses(self, port: Port) -> tuple[Interface, ...]:
        """Return those addresses of a port that are on no isolated network."""
        others = [each for each in port.addresses if not self.subnet_of(each)]
        if len(others) in (0, len(port.addresses)):
            return tuple(others)
        # A member's mapped address may have another prefix length than its network, so also
        # compare by ring address.
        ring_addresses = {
            self.plan.ring_address(each.ip) for each in port.addresses if each not in others
        }
        return tuple(
            each for each in others if self.plan.ring_address(each.ip) not in ring_addresses
        )


def _addresses(network: NamedNetwork) -> Spans:
    return tuple(without(span_of(network.subnet), map(int, network.foreign_addresses)))


def span_of(network: Network) -> Span:
    """Return all addresses of a network."""
    return int(network.network_address), int(network.broadcast_address)


def without(span: Span, holes: Iterable[int]) -> Iterator[Span]:
    """Yield what remains of a span without some addresses."""
    first, last = span
    for hole in [*sorted(each for each in holes if first <= each <= last), last + 1]:
        if first < hole:
            yield first, hole - 1
        first = hole + 1


def merged(spans: Iterable[Span]) -> Spans:
    """Return the fewest spans with the same addresses, in order."""
    found: list[Span] = []
    for first, last in sorted(spans):
        if found and first <= found[-1][1] + 1:
            found[-1] = found[-1][0], max(last, found[-1][1])
        else:
            found.append((first, last))
    return tuple(found)


def singles(addresses: Iterable[Address]) -> Spans:
    """Return the merged spans that contain exactly these addresses."""
    return merged((int(each), int(each)) for each in addresses)


def solicited(ring_spans: Spans) -> Spans:
    """Return the solicited-node groups for the mapped IPv6 addresses of these ring addresses."""
    groups: list[Span] = []
    for first, last in ring_spans:
        start = first & _SOLICITED_MASK
        end = start + min(last - first, _SOLICITED_MASK)
        groups.append((start, min(end, _SOLICITED_MASK)))
        if end > _SOLICITED_MASK:
            groups.append((0, end & _SOLICITED_MASK))
    return merged((_SOLICITED | first, _SOLICITED | last) for first, last in groups)


def address_at(family: Family, value: int) -> Address:
    """Return the address with this value."""
    return IPv4Address(value) if family is Family.IPV4 else IPv6Address(value)


def interval(family: Family, span: Span) -> Any:
    """Return a span as an expression of nft."""
    first, last = (str(address_at(family, each)) for each in span)
    return first if first == last else {"range": [first, last]}
