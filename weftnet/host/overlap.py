"""Checks that the overlay's address ranges do not overlap networks that this host already reaches.

The check considers the routes of all routing tables except the table ``local``. It ignores:

- default routes, and the large pieces into which VPNs split them;
- routes through the overlay's own bridge;
- the routes for the gateway addresses that the node adds to the user's bridges. Any other route
  through such a bridge counts, even the route for an address that another program has added.

A route that is wider than a range is no conflict, because the bridge's more specific route wins. It
does conflict if the host's own address for that route lies inside the range.

Ref: docs/reference/host.md#overlap-check.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_network
from itertools import chain, islice, zip_longest
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Address, Family, Interface, Network
from weftnet.base.threads import run_in_thread
from weftnet.host.addresses.kernel import list_gateways
from weftnet.linux import uapi
from weftnet.linux.interface_names import GATEWAY_BRIDGE
from weftnet.linux.links import find_link_of
from weftnet.linux.routes import KernelRoute, list_routes
from weftnet.linux.rtnetlink import RouteSocket

_ROUTE_TYPES: Final = (
    uapi.RTN_UNICAST,
    uapi.RTN_BLACKHOLE,
    uapi.RTN_UNREACHABLE,
    uapi.RTN_PROHIBIT,
    uapi.RTN_THROW,
    uapi.RTN_NAT,
)
#: A route with a shorter prefix counts as a piece of a default route, like OpenVPN's 0.0.0.0/1.
_PREFIX_LEN_MIN: Final = 8
#: Blocks from which ranges are suggested: private, benchmark (RFC 2544) and unique local (RFC 4193)
#: ones. The shared block of RFC 6598 is left to Tailscale, NetBird and carriers.
_BLOCKS: Final = tuple(
    ip_network(text)
    for text in (
        "10.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "198.18.0.0/15",
        "fd00:32::/32",
        "fd32::/16",
    )
)
_OPTIONS: Final = {Family.IPV4: "--ipalloc-range", Family.IPV6: "--ipalloc-range6"}
SUGGESTIONS: Final = 3


class OverlapError(ConfigError):
    """A range or an address to which the host has a route already."""

    def __init__(self, detail: str, remedy: str = "") -> None:
        super().__init__(f"{detail}; {remedy}" if remedy else detail)
        self.detail = detail
        self.remedy = remedy


class HostRoute(msgspec.Struct, frozen=True):
    """A route of the host to ``network``; ``device`` is "" if the route has none.

    ``source`` is the host's own address for that route, if it has one. ``is_connected`` is true
    for the route that the kernel adds for an address of the host.
    """

    network: Network
    device: str
    source: Address | None = None
    is_connected: bool = False

    def conflicts_with_subnet(self, subnet: Network) -> bool:
        """Return whether the route conflicts with a custom subnet, one outside the overlay's range.

        Unlike in :meth:`conflicts_with`, a route that is wider than the subnet conflicts too if it
        leads to a directly connected network.
        """
        return self.network.overlaps(subnet) if self.is_connected else self.conflicts_with(subnet)

    def conflicts_with(self, range_: Network) -> bool:
        """Return whether the route lies within a range, or is wider and has its source in it."""
        if self.network.prefixlen < range_.prefixlen:
            return self.source is not None and self.source in range_
        return self.network.overlaps(range_)


def third_party_routes(bridge: str) -> list[HostRoute]:
    """List the host's routes, except those by the node's ``bridge`` and of its gateways. Blocking.

    Raises:
        NetlinkError: netlink failed.
    """
    ours = {(name, address.network) for name, address in list_gateways()}
    with RouteSocket() as host:
        routes = [
            route
            for family in Family
            for route in list_routes(host, family, table=0)
            if _counts(route)
        ]
        indexes = {route.interfaces[0] for route in routes if route.interfaces}
        names = {at: link.name for at in indexes if (link := find_link_of(host, at)) is not None}
    found = (
        HostRoute(
            route.destination,
            names.get(route.interfaces[0], "") if route.interfaces else "",
            route.source,
            route.protocol == uapi.RTPROT_KERNEL,
        )
        for route in routes
    )
    return [one for one in found if one.device != bridge and (one.device, one.network) not in ours]


def parse_allowed(texts: Iterable[str]) -> tuple[Network, ...]:
    """Parse the values of ``--allow-overlap``.

    Raises:
        ConfigError: one is not a network.
    """
    try:
        return tuple(type(Family.of(each).everywhere)(each) for each in texts)
    except ValueError as err:
        raise ConfigError(f"--allow-overlap: {err}; write a network such as 10.0.0.0/8") from err


def find_overlap(
    range_: Network, routes: Iterable[HostRoute], allowed: Sequence[Network] = ()
) -> HostRoute | None:
    """Return the first route that conflicts with the range and is not within ``allowed``."""
    conflicts = (each for each in routes if each.conflicts_with(range_))
    return next((each for each in conflicts if not is_allowed(each.network, allowed)), None)


def check_range(
    range_: Network,
    routes: Sequence[HostRoute],
    allowed: Sequence[Network] = (),
) -> None:
    """Refuse a range that conflicts with a route.

    Raises:
        OverlapError: the range overlaps; the text suggests free ranges of the same size.
    """
    route = find_overlap(range_, routes, allowed)
    if route is None:
        return
    family = Family.of(range_)
    free = ", ".join(map(str, free_ranges(range_.prefixlen, routes, family=family)))
    option = _OPTIONS[family]
    other = f"give {option} one of those that are free here: {free}" if free else "none is free"
    raise OverlapError(
        f"Network {range_} overlaps with existing route {route.network} on host",
        f"{other}; or accept it with --allow-overlap {route.network}",
    )


async def check_subnet(subnet: Network, bridge: str, allowed: Sequence[Network]) -> None:
    """Refuse a network's custom subnet if it conflicts with a route that is not through ``bridge``.

    A subnet inside a directly connected network, such as that of docker0, is refused too.

    Raises:
        OverlapError: it conflicts.
        NetlinkError: netlink failed.
    """
    for route in await run_in_thread(third_party_routes, bridge):
        if not route.conflicts_with_subnet(subnet) or is_allowed(route.network, allowed):
            continue
        by = f" by {route.device}" if route.device else ""
        other = f"launch the node with --allow-overlap {route.network}"
        if route.device == GATEWAY_BRIDGE:  # Docker will recreate this bridge with another subnet.
            other = f"run 'docker network rm {GATEWAY_BRIDGE}' while no container uses that bridge"
        raise OverlapError(
            f"the subnet {subnet} overlaps this host's route to {route.network}{by}",
            f"give another subnet, or {other}",
        )


def check_address(
    address: Interface, routes: Iterable[HostRoute], allowed: Sequence[Network] = ()
) -> None:
    """Refuse an address that is within the destination of a route.

    Raises:
        OverlapError: the address is within such a network.
    """
    for route in routes:
        if address.ip in route.network and not is_allowed(route.network, allowed):
            raise OverlapError(
                f"Address {address} overlaps with existing route {route.network} on host"
            )


def free_ranges(
    prefix_len: int,
    routes: Iterable[HostRoute],
    count: int = SUGGESTIONS,
    family: Family = Family.IPV4,
) -> list[Network]:
    """Find up to ``count`` ranges of a prefix length without routes, from different blocks."""
    taken = [route.network for route in routes]
    searches = [_free(block, prefix_len, taken) for block in _BLOCKS if Family.of(block) is family]
    in_turns = chain.from_iterable(zip_longest(*searches))
    return list(islice(filter(None, in_turns), count))


def _free(block: Network, prefix_len: int, taken: Sequence[Network]) -> Iterator[Network]:
    """Yield the free ranges of one block in order, jumping over each network in ``taken``."""
    size = 1 << (block.max_prefixlen - prefix_len)
    start, end = int(block.network_address), int(block.broadcast_address) + 1
    while start + size <= end:
        candidate = type(block)((start, prefix_len))
        clash = next((each for each in taken if each.overlaps(candidate)), None)
        if clash is None:
            yield candidate
            start += size
        else:
            after = int(clash.broadcast_address) + 1
            start = max(start + size, -(-after // size) * size)


def is_allowed(network: Network, allowed: Iterable[Network]) -> bool:
    """Return whether a network is inside one of ``allowed``."""
    return any(network.overlaps(each) and network.prefixlen >= each.prefixlen for each in allowed)


def is_part_of_default_route(destination: Network) -> bool:
    """Return whether a route is a default route, or a piece of one."""
    return destination.prefixlen < _PREFIX_LEN_MIN


def _counts(route: KernelRoute) -> bool:
    to = route.destination
    if route.table == uapi.RT_TABLE_LOCAL or route.kind not in _ROUTE_TYPES:
        return False
    if is_part_of_default_route(to):
        return False
    return Family.of(to) is Family.IPV4 or not to.is_link_local
