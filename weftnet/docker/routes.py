"""The routes that the node adds to those of Docker in a container. Without I/O.

Source of truth: docs/protocol/docker.md#routes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from typing import Final

import msgspec

from weftnet.base.ip import Address, Family, Interface, Network
from weftnet.docker.ports import PortRange
from weftnet.linux.link_requests import host_network
from weftnet.linux.policy_routing import MAIN, Entry, Rule, TableRoute

DEFAULT: Final[dict[int, Network]] = {4: IPv4Network("0.0.0.0/0"), 6: IPv6Network("::/0")}
_BROADCAST: Final = IPv4Network("255.255.255.255/32")
#: Tables for the subnets that Docker must not see yet, and for a default route before Docker's.
_EARLY, _OUTBOUND = 6783, 6784
#: The first of the rules, just before that of the main table.
_PRIORITY: Final = 32700
#: Worse than Docker's, which fails to add a default route beside one of the same metric.
_METRIC: Final = 2048
#: The kernel refuses a rule with the last port.
_PORT_MAX: Final = 0xFFFE


class Veth(msgspec.Struct, frozen=True):
    """One of the container's interfaces on the overlay, by the name ``port`` of its host end.

    - ``placed``: the node configures it instead of Docker.
    - ``outsiders``: addresses in its subnets that are on other networks.
    - ``fallback``: next hop for IPv6 while Docker has none.
    - ``outbound``: next hops that take precedence over Docker's.
    - ``broadcasts``: it gets limited broadcasts, which would follow Docker's default route.
    """

    port: str
    addresses: tuple[Interface, ...]
    placed: bool = False
    outsiders: frozenset[Address] = frozenset()
    fallback: Address | None = None
    outbound: tuple[Address, ...] = ()
    broadcasts: bool = False


class Layout(msgspec.Struct, frozen=True):
    """A container's interfaces, its published ports, and the addresses that these may lead to."""

    veths: tuple[Veth, ...] = ()
    ports: tuple[PortRange, ...] = ()
    targets: tuple[Address, ...] = ()

    def is_early(self, veth: Veth, up: Mapping[str, object]) -> bool:
        """Return whether Docker has yet to set up an interface that overlaps with this one."""
        waiting = (each for each in self.veths if not each.placed and each.port not in up)
        return veth.placed and any(overlap(veth.addresses, each.addresses) for each in waiting)


class UpLink(msgspec.Struct, frozen=True):
    """An interface that is up: its index, and the IP versions of its addresses."""

    index: int
    versions: frozenset[int]


def overlap(ours: Iterable[Interface], others: tuple[Interface, ...]) -> bool:
    """Return whether Docker would refuse two interfaces with these addresses in one container."""
    return any(one.network.overlaps(other.network) for one in ours for other in others)


def entries(layout: Layout, up: Mapping[str, UpLink]) -> Iterator[Entry]:
    """Yield the routes and rules for the interfaces that are up, each after those that it needs."""
    for veth in layout.veths:
        if (link := up.get(veth.port)) is None:
            continue
        for address in (each for each in veth.addresses if each.version in link.versions):
            if not layout.is_early(veth, up):
                yield from _on_link(layout, veth, address, link.index, up)
                yield from _defaults(layout, veth, address, link.index)
            elif address.version == 4:
                yield from _early(layout, address.network, link.index)


def _early(layout: Layout, subnet: Network, index: int) -> Iterator[Entry]:
    for veth in layout.veths:
        for other in (each.network for each in veth.addresses if not veth.placed):
            if other.overlaps(subnet) and other.prefixlen > subnet.prefixlen:
                yield TableRoute(other, 0, table=_EARLY)
    yield TableRoute(subnet, index, table=_EARLY)
    yield Rule(Family.IPV4, _PRIORITY, _EARLY)


def _on_link(
    layout: Layout, veth: Veth, address: Interface, index: int, up: Mapping[str, UpLink]
) -> Iterator[Entry]:
    if veth.placed and address.version == 4:
        yield TableRoute(address.network, index)
    for other in layout.veths:
        if other is not veth and other.port in up:
            for each in (one for one in other.outsiders if one in address.network):
                yield TableRoute(host_network(each), index, metric=_METRIC)


def _defaults(layout: Layout, veth: Veth, address: Interface, index: int) -> Iterator[Entry]:
    family, everywhere = Family.of(address), DEFAULT[address.version]
    if veth.broadcasts and family is Family.IPV4:
        yield TableRoute(_BROADCAST, index, metric=_METRIC)
    if veth.fallback is not None and family is Family.IPV6:
        yield TableRoute(everywhere, index, veth.fallback, metric=_METRIC)
    for hop in (each for each in veth.outbound if each.version == address.version):
        yield TableRoute(everywhere, index, hop, _OUTBOUND, _METRIC)
        # replies of published ports return by the path of their requests
        for protocol, first, last in layout.ports:
            if 0 < first <= _PORT_MAX:
                yield Rule(
                    family, _PRIORITY + 1, MAIN, ports=(protocol, first, min(last, _PORT_MAX))
                )
        yield Rule(family, _PRIORITY + 2, MAIN, skips_default=True)
        # IPv4 has no source yet in a socket's first lookup; connections from Docker's address stay
        sources = (address.ip, IPv4Address(0)) if family is Family.IPV4 else (None,)
        yield from (Rule(family, _PRIORITY + 3, _OUTBOUND, each) for each in sources)
