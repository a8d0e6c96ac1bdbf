"""The routes that the node adds to those of Docker in a container. Without I/O.

Source of truth: docs/protocol/docker.md#routes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.ip import Address, Family, Interface, Network
from weftnet.docker.ports import PortRange
from weftnet.linux.link_requests import host_network
from weftnet.linux.policy_routing import DEFAULT_TABLE, MAIN, Entry, Rule, TableRoute

#: The table for the subnets that Docker must not see yet.
_EARLY: Final = 6783
#: The first of the rules before that of the main table, and the rule after it.
_PRIORITY, _LAST = 32700, 32767
#: Worse than Docker's, which fails to add a default route beside one of the same metric.
_METRIC: Final = 2048
#: The kernel refuses a rule with the last port.
_PORT_MAX: Final = 0xFFFE


class Veth(msgspec.Struct, frozen=True):
    """One of the container's interfaces on the overlay, by the name ``port`` of its host end.

    - ``placed``: the node configures it instead of Docker.
    - ``outsiders``: addresses in its subnets that are on other networks.
    - ``hops``: the next hops of its default routes.
    - ``leads``: these replace Docker's; None if Docker has not ranked the networks yet.
    - ``fallback``: the host, as next hop for IPv6 where Docker has none.
    """

    port: str
    addresses: tuple[Interface, ...]
    placed: bool = False
    outsiders: frozenset[Address] = frozenset()
    hops: tuple[Address, ...] = ()
    leads: bool | None = False
    fallback: Address | None = None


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


class DockersRoute(msgspec.Struct, frozen=True):
    """A default route of Docker, in the main table or displaced, and its interface's addresses.

    ``is_spare``: it is that of ``docker_gwbridge``, so no other network has a gateway.
    """

    route: TableRoute
    sources: tuple[Address, ...]
    is_spare: bool


def overlap(ours: Iterable[Interface], others: tuple[Interface, ...]) -> bool:
    """Return whether Docker would refuse two interfaces with these addresses in one container."""
    return any(one.network.overlaps(other.network) for one in ours for other in others)


def entries(
    layout: Layout, up: Mapping[str, UpLink], dockers: Sequence[DockersRoute] = ()
) -> Iterator[Entry]:
    """Yield the routes and rules for the interfaces that are up, each after those that it needs.

    Docker's default routes are among them, in the table where they belong.
    """
    staying = {Family.of(each.route.destination): each for each in dockers}
    is_unrivalled = all(each.is_spare for each in dockers)
    for veth in layout.veths:
        if (link := up.get(veth.port)) is None:
            continue
        leads = is_unrivalled if veth.leads is None else veth.leads
        for address in (each for each in veth.addresses if each.version in link.versions):
            if layout.is_early(veth, up):
                if address.version == 4:
                    yield from _early(layout, address.network, link.index)
                continue
            yield from _on_link(layout, veth, address, link.index, up)
            family = Family.of(address)
            hop = next((each for each in veth.hops if leads and Family.of(each) is family), None)
            fallback = veth.fallback if family is Family.IPV6 else None
            if hop is not None:
                others = [_default(link.index, fallback)] if fallback and fallback != hop else []
                yield from _displaced(layout, family, staying.pop(family, None), others)
            if hop := hop or fallback:
                yield _default(link.index, hop)
    yield from (replace(each.route, table=MAIN) for each in staying.values())


def _default(index: int, hop: Address) -> TableRoute:
    return TableRoute(Family.of(hop).everywhere, index, hop, metric=_METRIC)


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


def _displaced(
    layout: Layout, family: Family, dockers: DockersRoute | None, others: list[TableRoute]
) -> Iterator[Entry]:
    """Yield the default routes that leave the main table, and the rules for what still takes them.

    That is the replies of published ports, and connections of Docker's address.
    """
    if not (routes := others if dockers is None else [dockers.route, *others]):
        return
    yield from (replace(each, table=DEFAULT_TABLE) for each in routes)
    yield Rule(family, _PRIORITY + 1, MAIN, skips_default=True)
    for protocol, first, last in layout.ports:
        if 0 < first <= _PORT_MAX:
            ports = (protocol, first, min(last, _PORT_MAX))
            yield Rule(family, _PRIORITY + 2, DEFAULT_TABLE, ports=ports)
    for source in () if dockers is None else dockers.sources:
        yield Rule(family, _PRIORITY + 2, DEFAULT_TABLE, source)
    if family is Family.IPV6:  # IPv4 has this rule anyway
        yield Rule(family, _LAST, DEFAULT_TABLE)
