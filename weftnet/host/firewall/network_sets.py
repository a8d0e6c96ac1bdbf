"""Defines the nftables sets for isolated networks, and computes their elements.

The sets hold the networks' addresses, and record which bridge port is on which network. The rules
in :mod:`weftnet.host.firewall.isolation` and :mod:`weftnet.host.firewall.gateway` look them up.

The elements change with every container of the host and every network of the mesh, so they are
computed apart from the rules. This module also collects the other elements that depend on the
containers: those for multicast and port security, and those of the set ``LOCAL``. Sans-IO.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from weftnet.base.ip import Family
from weftnet.host.firewall import multicast, port_sets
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
from weftnet.linux.packet_filter.tables import EMPTY, Element, Set, SetOf, Table, by_family, name_in

if TYPE_CHECKING:
    from weftnet.host.firewall.ruleset import HostRules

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
_BRIDGE: Final = "bridge"

#: The family of a table, and the name of a set in it.
_Place = tuple[str, str]
_Placed = tuple[_Place, Element]
Elements = Mapping[_Place, frozenset[Element]]


def empty_sets(table: str, isolation: Isolation | None) -> dict[str, Set]:
    """Return the sets for isolated networks in the table of the family ``table``."""
    if isolation is None:
        return {}
    kinds: dict[_Place, SetOf] = {
        (_BRIDGE, PORTS): tables.PORTS,
        (_BRIDGE, CLOSED): tables.PORTS,
        (_BRIDGE, MACS): SetOf(("ether_addr",)),
        (_BRIDGE, PORT_MACS): tables.PORT_MACS,
    }
    for family in isolation.families:
        kinds[_BRIDGE, name_in(family, PORT_NETWORKS)] = tables.PORT_BLOCKS[family]
        kinds |= {
            (at, name_in(family, one)): tables.BLOCKS[family] for at, one in _span_sets(family)
        }
    for family in isolation.families:
        kinds |= {(_BRIDGE, name_in(family, name)): each[family] for name, each in _CACHES.items()}
    return {name: (kind, EMPTY) for (at, name), kind in kinds.items() if at == table}


def filled(table: Table, elements: Elements) -> Table:
    """Return ``table`` with those of ``elements`` for which it has a set."""
    sets = {
        name: (kind, elements.get((table.family, name), given))
        for name, (kind, given) in table.sets.items()
    }
    return msgspec.structs.replace(table, sets=sets)


def _span_sets(family: Family) -> Iterator[_Place]:
    yield from (
        (_BRIDGE, name)
        for name in (NAMED, INTERNAL, FOREIGN_ADDRESSES, FOREIGN_RANGES, ANYCAST, HOST)
    )
    yield from ((_BRIDGE, name) for name in (RANGES, ABSENT))
    yield from ((family.nft, name) for name in (NAMED, FOREIGN_ADDRESSES, INTERNAL))
    if family is Family.IPV6:
        yield _BRIDGE, SOLICITED


class Contents:
    """Computes the elements of all sets, and reuses the results whose inputs have not changed."""

    def __init__(self) -> None:
        self._inputs: tuple[object, ...] = ()
        self._isolation: Isolation | None = None
        self._of_networks: Elements = {}
        self._ports: dict[str, tuple[Port, list[_Placed]]] = {}
        #: For each set, how many ports have each element.
        self._counts = defaultdict[_Place, Counter[Element]](Counter)
        self._of_ports: dict[_Place, frozenset[Element]] = {}

    def elements(self, rules: HostRules) -> Elements:
        """Return the elements for ``rules``, by the family of their table and their set's name."""
        isolation, has_local = rules.isolation, rules.no_masq_local or bool(rules.no_masq_cidrs)
        inputs = (rules.port_security, has_local, isolation, rules.anycast, rules.host_addresses)
        known = self._ports
        stale = {name for name, (port, _) in known.items() if rules.ports.get(name) is not port}
        stale = {name for name in stale if rules.ports.get(name) != known[name][0]}
        if self._inputs != inputs:
            stale.update(self._affected(isolation) if self._inputs[:2] == inputs[:2] else known)
            self._inputs, self._isolation = inputs, isolation
            self._of_networks = {} if isolation is None else dict(_of_networks(rules, isolation))
        changes = [(each, -1) for name in stale for each in known.pop(name)[1]]
        for name in rules.ports.keys() - known.keys():
            known[name] = rules.ports[name], list(_of_port(rules, name, has_local=has_local))
            changes += ((each, 1) for each in known[name][1])
        for (place, element), step in changes:
            counts = self._counts[place]
            counts[element] += step
            if not counts[element]:
                del counts[element]
        self._of_ports |= {at: frozenset(self._counts[at]) for at in {at for (at, _), _ in changes}}
        return {**self._of_networks, **self._of_ports}

    def _affected(self, new: Isolation | None) -> Iterable[str]:
        """Return the ports whose own networks are not the same in ``new``."""
        old = self._isolation
        if old is None or new is None or (old.plan, old.subnets6) != (new.plan, new.subnets6):
            return self._ports
        changed = {subnet for subnet, _ in old.subnets.items() ^ new.subnets.items()}
        return [
            name
            for name, (port, _) in (self._ports.items() if changed else ())
            if changed & {one.subnet_of(each) for one in (old, new) for each in port.addresses}
        ]


def _of_port(rules: HostRules, name: str, *, has_local: bool) -> Iterator[_Placed]:
    port, isolation = rules.ports[name], rules.isolation
    bridged = [] if isolation is None else list(_of_member(isolation, name, port))
    if isolation is None or isolation.open_addresses(port) or not port.addresses:
        bridged += multicast.elements_of(name, port)
        for each in port.addresses:
            yield (Family.of(each).nft, multicast.SUBNETS), str(each.network)
    if rules.port_security:
        bridged += port_sets.elements_of(name, port)
    yield from (((_BRIDGE, at), element) for at, element in bridged)
    if has_local:
        yield from (((Family.of(each).nft, LOCAL), str(each.ip)) for each in port.addresses)


def _of_networks(
    rules: HostRules, isolation: Isolation
) -> Iterator[tuple[_Place, frozenset[Element]]]:
    own = (isolation.plan.ring_address(each.ip) for each in rules.host_addresses)
    ring_spans = {
        NAMED: isolation.named,
        INTERNAL: isolation.internal,
        FOREIGN_RANGES: isolation.foreign_ranges,
        ANYCAST: singles(rules.anycast),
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


def _of_member(isolation: Isolation, name: str, port: Port) -> Iterator[tuple[str, Element]]:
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
