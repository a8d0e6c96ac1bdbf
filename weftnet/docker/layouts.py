"""Computes a container's layout: the interfaces, routes and ports that the node adds. Sans-IO.

    Docker's description ─ described_setups ─▶ the Setup of each endpoint
    all setups of a container ─ desired_layout ─▶ Layout ─ entries ─▶ routes and rules

:mod:`weftnet.docker.placement` applies the result. An endpoint's *setup* is what the node
configures for that endpoint. The node configures only what Docker cannot:

- Docker refuses two interfaces with overlapping subnets. The node therefore moves and configures
  the second interface itself, which is then called *placed*. A placed interface is *early* while
  Docker has yet to set up the first interface.
- For some endpoints, the node adds the default routes. An endpoint *leads* if Docker would choose
  it for the container's default route. Docker's own default route is then *displaced*, which means
  that the node moves it to another routing table.
- A *foreign address* lies in the subnet of an isolated network, but belongs to a container on
  another network. A container that is on both networks needs a host route to that address.

Ref: docs/protocol/docker.md#routes, #published-ports.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Address
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.ip import Address, Family, Interface, Network
from weftnet.containers.records import Attachment
from weftnet.containers.runtimes.description import Description
from weftnet.docker.endpoint_table import Endpoint, Setup, port_of
from weftnet.docker.ports import PortRange, container_ports
from weftnet.linux.link_requests import host_network
from weftnet.linux.policy_routing import DEFAULT_TABLE, MAIN, Entry, Rule, TableRoute
from weftnet.networks.service import NetworkService

#: The routing table for the subnets of early interfaces, which Docker must not see yet.
_EARLY: Final = 6783
#: The table for the replies of published ports, if the network's gateway is not the host.
_REPLIES: Final = 6784
#: The tables in which the node has routes. Other tables may hold copies that a VPN client made.
TABLES: Final = (MAIN, DEFAULT_TABLE, _EARLY, _REPLIES)
#: The priorities of routing rules. The kernel's rule for the main table has the priority 32766. The
#: node's rules that come before it begin at ``_PRIORITY``. The one rule after it has ``_LAST``.
_PRIORITY, _LAST = 32700, 32767
#: The metric of the node's routes. It is higher than Docker's, because Docker fails to add its
#: default route if another one has the same metric.
_METRIC: Final = 2048
#: The highest port in a routing rule. The kernel refuses a rule with port 65535.
_PORT_MAX: Final = 0xFFFE


class Veth(msgspec.Struct, frozen=True):
    """One of the container's interfaces on the overlay. ``port`` is the name of its host end.

    - ``placed``: the node configures the interface instead of Docker.
    - ``foreign_addresses``: the addresses in its subnets that belong to other networks.
    - ``hops``: the next hops of its default routes.
    - ``leads``: whether its default routes replace Docker's. It is None until the node knows how
      Docker ranks the container's networks.
    - ``fallback``: the host's address, which is the IPv6 next hop if the interface does not lead.
    - ``translated``: the IP versions for which the host translates published ports to this
      interface, provided that the interface leads.
    - ``reply_hops``: the host's addresses, as next hops for the replies of published ports. They
      are set only if the network's gateway need not be this host.
    - ``stale_hops``: former addresses of the host, through which Docker may add default routes.
    - ``defaults``: the IP versions for which the node has already added a default route.
    """

    port: str
    addresses: tuple[Interface, ...]
    placed: bool = False
    foreign_addresses: frozenset[Address] = frozenset()
    hops: tuple[Address, ...] = ()
    leads: bool | None = False
    fallback: Address | None = None
    translated: frozenset[int] = frozenset()
    reply_hops: tuple[Address, ...] = ()
    stale_hops: tuple[Address, ...] = ()
    defaults: frozenset[int] = frozenset()

    def leads_over(self, dockers: Iterable[DockersRoute]) -> bool:
        """Return whether this interface's default routes replace the given routes of Docker."""
        return all(each.is_gwbridge for each in dockers) if self.leads is None else self.leads


class Layout(msgspec.Struct, frozen=True):
    """A container's interfaces and published ports."""

    veths: tuple[Veth, ...] = ()
    ports: tuple[PortRange, ...] = ()

    def is_early(self, veth: Veth, up: Mapping[str, object]) -> bool:
        """Return whether Docker has yet to set up an interface that overlaps with this one."""
        waiting = (each for each in self.veths if not each.placed and each.port not in up)
        return veth.placed and any(overlap(veth.addresses, each.addresses) for each in waiting)


class UpLink(msgspec.Struct, frozen=True):
    """An interface that is up: its index, and the IP versions of its addresses."""

    index: int
    versions: frozenset[int]


class DockersRoute(msgspec.Struct, frozen=True):
    """A default route that Docker has added. It is in the main table, unless it is displaced.

    - ``sources``: the addresses of the route's interface.
    - ``is_gwbridge``: the route leads to ``docker_gwbridge``. Docker adds that network only if it
      knows no gateway on any other network of the container.
    """

    route: TableRoute
    sources: tuple[Address, ...]
    is_gwbridge: bool


def overlap(ours: Iterable[Interface], others: tuple[Interface, ...]) -> bool:
    """Return whether Docker would refuse two interfaces with these addresses in one container."""
    return any(own.network.overlaps(other.network) for own in ours for other in others)


# --- from endpoints to the layout ----------------------------------------------------------------


def described_setups(
    container: Description, endpoints: Collection[Endpoint]
) -> Iterator[tuple[Endpoint, Setup]]:
    """Yield the endpoints that have a next hop, each with its updated setup.

    The container's description supplies two things that Docker passes to no driver: the host ports
    that Docker has chosen, and the priorities that decide which endpoint leads.
    """
    ours = {each.port: each for each in endpoints if each.setup.has_hop}
    ranked = sorted(container.networks.items(), key=lambda item: (-item[1].priority, item[0]))
    members = {port_of(member.endpoint): member for _, member in ranked if member.endpoint}

    def offers_gateway(port: str) -> bool:
        setup, member = ours[port].setup if port in ours else Setup(), members[port]
        return bool(member.gateway) or setup.offers_gateway(member.priority)

    fallbacks = (port for port in members if port in ours and ours[port].setup.hop)
    leader = next(filter(offers_gateway, members), next(fallbacks, ""))
    for port in ours.keys() & members.keys():
        setup = ours[port].setup.with_ports(container.network_settings.ports)
        yield ours[port], replace(setup, leads=port == leader)


def desired_layout(
    joined: Mapping[Endpoint, Attachment], plan: AddressPlan, networks: NetworkService
) -> Layout:
    """Return the layout of a container with these endpoints. It is empty if none has a setup."""
    if not any(each.has_setup for each in joined):
        return Layout()
    routing = min((each for each in joined if each.setup.has_hop), key=_rank, default=None)
    veths = []
    for endpoint, record in joined.items():
        network = networks.network_of(record.addresses[0])
        foreign = _both_families(plan, () if network is None else network.foreign_addresses)
        setup = endpoint.setup
        stale = _both_families(plan, [setup.former_host] if setup.former_host else [])
        veth = Veth(
            endpoint.port, record.addresses, setup.placed, frozenset(foreign), stale_hops=stale
        )
        if endpoint is routing:
            veth = _with_hops(replace(veth, defaults=setup.defaults), setup, plan)
            if setup.host and setup.gateway and (network is None or network.gateway_held):
                veth = replace(veth, reply_hops=_both_families(plan, [setup.host]))
        veths.append(veth)
    publishing = sorted(joined, key=lambda each: not each.setup.bindings)
    return Layout(tuple(veths), container_ports(publishing[0].setup.bindings))


def _rank(endpoint: Endpoint) -> tuple[bool, bool, bool, str]:
    """Return the sort key that selects the endpoint for the node's default routes.

    The leading endpoint comes first, then endpoints that Docker would count as having a gateway,
    then others with a next hop in their own subnet. The network's name breaks ties.
    """
    setup = endpoint.setup
    return not setup.leads, not setup.offers_gateway(0), not setup.hop, endpoint.network


def _with_hops(veth: Veth, setup: Setup, plan: AddressPlan) -> Veth:
    """Return ``veth`` with its next hops. Only one interface gets the node's default routes."""
    if (hop := setup.link_hop) is not None:
        return replace(veth, hops=(hop,), leads=bool(setup.leads), fallback=hop)
    if setup.hop is None:
        return veth
    fallback = plan.mapped(setup.host or setup.hop) if Family.IPV6 in plan.families else None
    hops = _both_families(plan, [setup.hop])
    targets = (setup.ipv4, setup.ipv6) if setup.ipv4 else ()
    translated = frozenset(each.version for each in targets if each is not None)
    return replace(veth, hops=hops, leads=setup.leads, fallback=fallback, translated=translated)


def _both_families(
    plan: AddressPlan, ring_addresses: Collection[IPv4Address]
) -> tuple[Address, ...]:
    return (
        *ring_addresses,
        *(plan.mapped(each) for each in ring_addresses if Family.IPV6 in plan.families),
    )


# --- from the layout to routes and rules ---------------------------------------------------------


def entries(
    layout: Layout, up: Mapping[str, UpLink], dockers: Sequence[DockersRoute] = ()
) -> Iterator[Entry]:
    """Yield the routes and rules for the interfaces that are up, in the order in which to add them.

    The result includes Docker's default routes, each in the table where it belongs.
    """
    staying = {Family.of(each.route.destination): each for each in dockers}
    for veth in layout.veths:
        if (link := up.get(veth.port)) is None:
            continue
        leads = veth.leads_over(dockers)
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
                displaced = staying.pop(family, None)
                yield from _displaced(family, displaced)
                yield from _replies(layout, veth, link.index, family, displaced)
            if hop := hop or fallback:
                yield _default(link.index, hop)
    yield from (replace(each.route, table=MAIN) for each in staying.values())


def _default(index: int, hop: Address) -> TableRoute:
    return TableRoute(Family.of(hop).everywhere, index, hop, metric=_METRIC)


def _early(layout: Layout, subnet: Network, index: int) -> Iterator[Entry]:
    """Yield the route to an early interface's subnet, in a table that Docker does not read."""
    for veth in layout.veths:
        for other in (each.network for each in veth.addresses if not veth.placed):
            if other.overlaps(subnet) and other.prefixlen > subnet.prefixlen:
                yield TableRoute(other, 0, table=_EARLY)
    yield TableRoute(subnet, index, table=_EARLY)
    yield Rule(Family.IPV4, _PRIORITY, _EARLY)


def _on_link(
    layout: Layout, veth: Veth, address: Interface, index: int, up: Mapping[str, UpLink]
) -> Iterator[Entry]:
    """Yield a placed interface's subnet route, and host routes to foreign addresses in it."""
    if veth.placed and address.version == 4:
        yield TableRoute(address.network, index)
    for other in layout.veths:
        if other is not veth and other.port in up:
            for foreign in (each for each in other.foreign_addresses if each in address.network):
                yield TableRoute(host_network(foreign), index, metric=_METRIC)


def _displaced(family: Family, dockers: DockersRoute | None) -> Iterator[Entry]:
    """Yield Docker's default route in the table ``default``, and the rules that select that table.

    Connections that use the address of Docker's interface thus keep their route.
    """
    if dockers is None:
        return
    yield replace(dockers.route, table=DEFAULT_TABLE)
    if not dockers.is_gwbridge:
        yield _neighbours_first(family)
    for source in dockers.sources:
        yield Rule(family, _PRIORITY + 2, DEFAULT_TABLE, source)
    if family is Family.IPV6:  # for IPv4, the kernel has this rule by default
        yield Rule(family, _LAST, DEFAULT_TABLE)


def _replies(
    layout: Layout, veth: Veth, index: int, family: Family, dockers: DockersRoute | None
) -> Iterator[Entry]:
    """Yield the routes and rules by which replies from published ports return to their clients.

    Yield nothing if the container's default route already leads back the way the requests came.
    """
    host = next((each for each in veth.reply_hops if Family.of(each) is family), None)
    if dockers is not None and family.version not in veth.translated:
        table = DEFAULT_TABLE
    elif host is not None:
        table = _REPLIES
        yield replace(_default(index, host), table=table)
    else:
        return
    yield _neighbours_first(family)
    for protocol, first, last in layout.ports:
        if 0 < first <= _PORT_MAX:
            yield Rule(family, _PRIORITY + 3, table, ports=(protocol, first, min(last, _PORT_MAX)))


def _neighbours_first(family: Family) -> Rule:
    return Rule(family, _PRIORITY + 1, MAIN, skips_default=True)
