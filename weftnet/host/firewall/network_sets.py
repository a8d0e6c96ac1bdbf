"""Defines the nftables sets for isolated networks, and computes their elements.

The sets hold the networks' addresses, and record which bridge port is on which network. The rules
in :mod:`weftnet.host.firewall.isolation` and :mod:`weftnet.host.firewall.gateway` look them up.

The elements change with every container of the host and every network of the mesh, so they are
computed apart from the rules. Sans-IO.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from typing import Final

from weftnet.base.ip import Family, Interface
from weftnet.host.firewall.network_spans import (
    Isolation,
    Spans,
    address_at,
    merged,
    singles,
    solicited,
    span_of,
)
from weftnet.host.firewall.ports import Port
from weftnet.linux.packet_filter import tables
from weftnet.linux.packet_filter.tables import EMPTY, Element, Set, SetOf, by_family, name_in

#: PORTS has the ports on any isolated network. CLOSED has those that are on isolated networks only.
PORTS, CLOSED = "member-ports", "closed-ports"
#: MACS has the MAC addresses of the containers in PORTS. PORT_MACS pairs each with its port.
MACS, PORT_MACS = "member-macs", "member-port-macs"
# The following sets exist for each family; see name_in.
#: Pairs of a port and the addresses of its networks. For IPv6, also their solicited-node groups.
PORT_NETWORKS: Final = "port-networks"
#: The sets for the address spans of :class:`Isolation`. Do not change these names, because released
#: versions use them.
NAMED: Final = "named"
INTERNAL: Final = "internal"
FOREIGN_ADDRESSES: Final = "outsiders"
FOREIGN_RANGES: Final = "foreign"
#: The gateway addresses at which every host responds to its own containers.
ANYCAST: Final = "anycast"
#: The host's own addresses on the bridge.
HOST: Final = "host-addresses"
#: RANGES has the allocation range and this host's custom subnets, which lie outside that range. It
#: is empty if this host has none. ABSENT has the custom subnets that only other hosts have.
RANGES, ABSENT = "ranges", "absent"
#: The addresses of this host's containers, in the tables ip and ip6. The set is filled only with
#: ``--no-masq-local`` or ``--no-masq-cidrs``, and does not depend on isolated networks.
LOCAL: Final = "local-containers"
#: The solicited-node groups of NAMED.
SOLICITED: Final = "solicited"
#: Caches of the frames that have passed the checks. Rules add to them, and any change of networks
#: or members flushes them.
SENT, RECEIVED = "recently-sent", "recently-received"

#: The timeout also removes a stale entry that a frame added just as the cache was being flushed.
_CACHES: Final = {
    name: by_family(*link, "addr", "addr", timeout_s=1, is_cache=True)
    for name, link in ((SENT, ["ifname", "ether_addr", "pkt_type"]), (RECEIVED, ["ifname"]))
}
#: The family of the table whose rules can match the ports of a bridge.
BRIDGE: Final = "bridge"

#: The family of a table, and the name of a set in it.
Place = tuple[str, str]


def empty_sets(table: str, isolation: Isolation | None) -> dict[str, Set]:
    """Return the sets for isolated networks in the table of the family ``table``."""
    if isolation is None:
        return {}
    kinds: dict[Place, SetOf] = {
        (BRIDGE, PORTS): tables.PORTS,
        (BRIDGE, CLOSED): tables.PORTS,
        (BRIDGE, MACS): SetOf(("ether_addr",)),
        (BRIDGE, PORT_MACS): tables.PORT_MACS,
    }
    for family in isolation.families:
        kinds[BRIDGE, name_in(family, PORT_NETWORKS)] = tables.PORT_BLOCKS[family]
        kinds |= {
            (at, name_in(family, one)): tables.BLOCKS[family] for at, one in _span_sets(family)
        }
    for family in isolation.families:
        kinds |= {(BRIDGE, name_in(family, name)): each[family] for name, each in _CACHES.items()}
    return {name: (kind, EMPTY) for (at, name), kind in kinds.items() if at == table}


def _span_sets(family: Family) -> Iterator[Place]:
    yield from (
        (BRIDGE, name)
        for name in (NAMED, INTERNAL, FOREIGN_ADDRESSES, FOREIGN_RANGES, ANYCAST, HOST)
    )
    yield from ((BRIDGE, name) for name in (RANGES, ABSENT))
    yield from ((family.nft, name) for name in (NAMED, FOREIGN_ADDRESSES, INTERNAL))
    if family is Family.IPV6:
        yield BRIDGE, SOLICITED


def of_networks(
    isolation: Isolation, anycast: Iterable[IPv4Address], host_addresses: Iterable[Interface]
) -> Iterator[tuple[Place, frozenset[Element]]]:
    """Yield each set that does not depend on the containers, with its elements."""
    own = (isolation.plan.ring_address(each.ip) for each in host_addresses)
    ring_spans = {
        NAMED: isolation.named,
        INTERNAL: isolation.internal,
        FOREIGN_RANGES: isolation.foreign_ranges,
        ANYCAST: singles(anycast),
        HOST: singles(filter(None, own)),
    }
    for family in isolation.families:
        spans = {name: isolation.addresses_in(family, each) for name, each in ring_spans.items()}
        spans[FOREIGN_ADDRESSES] = isolation.spans_in(family, isolation.foreign_addresses)
        spans[RANGES] = isolation.ranges_in(family) if isolation.has_custom(family) else ()
        spans[ABSENT] = isolation.absent_in(family)
        if family is Family.IPV6:
            spans[SOLICITED] = solicited(isolation.named)
            contested = map(span_of, isolation.contested)
            spans[FOREIGN_RANGES] = merged(
                (*spans[FOREIGN_RANGES], *contested, *solicited(isolation.foreign_ranges))
            )
        for table, name in _span_sets(family):
            yield (table, name_in(family, name)), frozenset(_intervals(family, spans[name]))


def of_member(isolation: Isolation, name: str, port: Port) -> Iterator[tuple[str, Element]]:
    """Yield the elements of the port ``name``, each with its set in the bridge table."""
    subnets = set(filter(None, map(isolation.subnet_of, port.addresses)))
    if not subnets:
        return
    yield PORTS, name
    if not isolation.open_addresses(port):
        yield CLOSED, name
    if port.mac:
        yield MACS, port.mac
        yield PORT_MACS, (name, port.mac)
    ring_spans = merged(span for subnet in subnets for span in isolation.subnets[subnet])
    for family in isolation.families:
        # An address in a custom IPv6 subnet may have any low 24 bits. So its solicited-node group
        # cannot be derived from the network's IPv4 addresses, and must be added separately.
        own = singles(
            one.ip for one in port.addresses if one.network in isolation.subnets6.values()
        )
        groups = solicited(ring_spans + own) if family is Family.IPV6 else ()
        for each in _intervals(family, isolation.addresses_in(family, ring_spans) + groups):
            yield name_in(family, PORT_NETWORKS), (name, *each)


def _intervals(family: Family, spans: Spans) -> Iterator[tuple[str, ...]]:
    return (tuple(str(address_at(family, each)) for each in span) for span in spans)
