"""Defines the nftables sets for isolated networks, and computes their elements.

The sets hold the networks' addresses, and record which bridge port is on which network. The rules
in :mod:`weftnet.host.firewall.isolation` and :mod:`weftnet.host.firewall.gateway` look them up.

The elements change with every container of the host and every network of the mesh. So they are
written and read by netlink. They are left out of the commands that build the tables, and out of the
fingerprints by which the node detects changes of the tables. This module handles the elements for
port security (:mod:`weftnet.host.firewall.port_sets`) and of the set ``LOCAL`` in the same way.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from ipaddress import IPv4Address, ip_address
from typing import Any, Final

from weftnet.base.ip import Family, Interface
from weftnet.host.firewall import port_sets
from weftnet.host.firewall.expressions import address_type
from weftnet.host.firewall.network_spans import (
    Isolation,
    Spans,
    address_at,
    merged,
    singles,
    solicited,
    span_of,
)
from weftnet.host.firewall.ports import Port, Ports
from weftnet.linux.packet_filter.nft import Command, Listing
from weftnet.linux.packet_filter.nft_elements import ElementChange, Interval, Key, read_keys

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

#: For each cache, the fields of its key that come before the source and destination addresses.
_CACHES: Final = {SENT: ["ifname", "ether_addr", "pkt_type"], RECEIVED: ["ifname"]}
#: The timeout also removes a stale entry that a frame added just as the cache was being flushed.
_CACHE: Final[Command] = {"flags": ["timeout"], "timeout": 1, "size": 8192}
_BRIDGE: Final = "bridge"
_NAME_LEN, _MAC_LEN, _IPV4_LEN = 16, 6, 4

#: The family of a table, and the name of a set in it.
_Place = tuple[str, str]
Element = tuple[_Place, Key]
_OF_PORT_SECURITY: Final[dict[_Place, Command]] = {
    (_BRIDGE, name): {"type": kind} for name, kind in port_sets.TYPES.items()
}
_OF_LOCAL: Final[dict[_Place, Command]] = {(each.nft, LOCAL): {} for each in Family}


def name_in(family: Family, name: str) -> str:
    """Return the name of a set for the addresses of one family."""
    return name if family is Family.IPV4 else f"{name}6"


def _definitions(families: Iterable[Family]) -> dict[_Place, Command]:
    found: dict[_Place, Command] = {
        (_BRIDGE, PORTS): {"type": "ifname"},
        (_BRIDGE, CLOSED): {"type": "ifname"},
        (_BRIDGE, MACS): {"type": "ether_addr"},
        (_BRIDGE, PORT_MACS): {"type": ["ifname", "ether_addr"]},
    }
    for family in families:
        spans: Command = {"type": address_type(family), "flags": ["interval"]}
        found[_BRIDGE, name_in(family, PORT_NETWORKS)] = spans | {"type": ["ifname", spans["type"]]}
        found |= {(table, name_in(family, name)): spans for table, name in _span_sets(family)}
    return found


def _caches(families: Iterable[Family]) -> dict[_Place, Command]:
    return {
        (_BRIDGE, name_in(family, name)): _CACHE | {"type": fields + 2 * [address_type(family)]}
        for family in families
        for name, fields in _CACHES.items()
    }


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
        self._of_networks: frozenset[Element] = frozenset()
        self._of_ports: Mapping[str, tuple[Port, frozenset[Element]]] = {}

    def elements(
        self,
        isolation: Isolation | None,
        anycast: Collection[IPv4Address],
        host_addresses: Collection[Interface],
        ports: Ports,
        *,
        port_security: bool = False,
        no_masq_local: bool = False,
    ) -> Set[Element]:
        """Return the elements for these fields of ``HostRules``."""
        if isolation is None and not (port_security or no_masq_local):
            return frozenset()
        inputs = (port_security, no_masq_local, isolation, anycast, host_addresses)
        if self._inputs != inputs:
            self._of_ports = self._unaffected(isolation) if self._inputs[:2] == inputs[:2] else {}
            self._inputs, self._isolation, self._of_networks = inputs, isolation, frozenset()
            if isolation is not None:
                ring_addresses = (isolation.plan.ring_address(each.ip) for each in host_addresses)
                own = singles(filter(None, ring_addresses))
                self._of_networks = frozenset(_of_networks(isolation, singles(anycast), own))

        def of_port(name: str, port: Port) -> Iterator[Element]:
            ifname = name.encode().ljust(_NAME_LEN, b"\0")
            if isolation is not None:
                yield from _of_member(isolation, ifname, port)
            if port_security:
                yield from (((_BRIDGE, at), key) for at, key in port_sets.keys_of(ifname, port))
            if no_masq_local:
                yield from (((Family.of(one).nft, LOCAL), one.packed) for one in port.addresses)

        known = self._of_ports
        self._of_ports = {
            name: known[name]
            if name in known and known[name][0] == port
            else (port, frozenset(of_port(name, port)))
            for name, port in ports.items()
        }
        return self._of_networks.union(*(each for _, each in self._of_ports.values()))

    def _unaffected(self, new: Isolation | None) -> Mapping[str, tuple[Port, frozenset[Element]]]:
        """Return the results of those ports whose own networks are the same in ``new``."""
        old = self._isolation
        if old is None or new is None or (old.plan, old.subnets6) != (new.plan, new.subnets6):
            return {}
        changed = {subnet for subnet, _ in old.subnets.items() ^ new.subnets.items()}
        if not changed:
            return self._of_ports
        return {
            name: known
            for name, known in self._of_ports.items()
            if changed.isdisjoint(
                one.subnet_of(each) for one in (old, new) for each in known[0].addresses
            )
        }


def _of_networks(isolation: Isolation, anycast: Spans, host: Spans) -> Iterator[Element]:
    ring_spans = {
        NAMED: isolation.named,
        INTERNAL: isolation.internal,
        FOREIGN_RANGES: isolation.foreign_ranges,
        ANYCAST: anycast,
        HOST: host,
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
            place = table, name_in(family, name)
            yield from ((place, each) for each in _intervals(family, spans[name]))


def _of_member(isolation: Isolation, ifname: bytes, port: Port) -> Iterator[Element]:
    subnets = set(filter(None, map(isolation.subnet_of, port.addresses)))
    if not subnets:
        return
    yield (_BRIDGE, PORTS), ifname
    if not isolation.open_addresses(port):
        yield (_BRIDGE, CLOSED), ifname
    if mac := bytes.fromhex(port.mac.replace(":", "")):
        yield (_BRIDGE, MACS), mac
        yield (_BRIDGE, PORT_MACS), ifname + mac + bytes(2)  # each field is padded to four bytes
    ring_spans = merged(span for subnet in subnets for span in isolation.subnets[subnet])
    for family in isolation.families:
        # An address in a custom IPv6 subnet may have any low 24 bits. So its solicited-node group
        # cannot be derived from the network's IPv4 addresses, and must be added separately.
        own = singles(
            one.ip for one in port.addresses if one.network in isolation.subnets6.values()
        )
        groups = solicited(ring_spans + own) if family is Family.IPV6 else ()
        for each in _intervals(family, isolation.addresses_in(family, ring_spans) + groups, ifname):
            yield (_BRIDGE, name_in(family, PORT_NETWORKS)), each


def _intervals(family: Family, spans: Spans, ifname: bytes = b"") -> Iterator[Interval]:
    for span in spans:
        first, last = (ifname + address_at(family, each).packed for each in span)
        yield Interval(first, last, is_concatenated=bool(ifname))


def _by_set(elements: Iterable[Element]) -> defaultdict[_Place, list[Key]]:
    found = defaultdict[_Place, list[Key]](list)
    for place, key in sorted(elements):
        found[place].append(key)
    return found


# By nft ------------------------------------------------------------------------------------------


def add_sets(where: Command, isolation: Isolation | None) -> list[Command]:
    """Return the commands for the empty sets in the new table ``where`` (family and table)."""
    if isolation is None:
        return []
    every = _definitions(isolation.families) | _caches(isolation.families)
    return [
        {"add": {"set": where | {"name": name} | definition}}
        for (family, name), definition in every.items()
        if family == where["family"]
    ]


def fill_sets(family: str, table: str, elements: Set[Element]) -> list[Command]:
    """Return the commands that add to a new table those of ``elements`` that belong to it."""
    where = {"family": family, "table": table}
    return [
        {"add": {"element": where | {"name": name, "elem": _expressions(name, keys)}}}
        for (_, name), keys in _by_set(one for one in elements if one[0][0] == family).items()
    ]


def _expressions(name: str, keys: list[Key]) -> list[Any]:
    # By its length alone, an IPv6 address cannot be distinguished from the name of an interface.
    return [
        str(ip_address(key)) if name == LOCAL and isinstance(key, bytes) else _expression(key)
        for key in keys
    ]


def _expression(key: Key) -> Any:
    if isinstance(key, Interval):
        start = _NAME_LEN if key.is_concatenated else 0
        first, last = (str(ip_address(each[start:])) for each in (key.first, key.last))
        addresses = first if first == last else {"range": [first, last]}
        return {"concat": [_expression(key.first[:start]), addresses]} if start else addresses
    if len(key) == _MAC_LEN:
        return key.hex(":")
    name, address = key[:_NAME_LEN].rstrip(b"\0").decode(), key[_NAME_LEN:]
    if len(address) == _IPV4_LEN:
        return {"concat": [name, str(ip_address(address))]}
    return {"concat": [name, address[:_MAC_LEN].hex(":")]} if address else name


def remove_elements(family: str, listing: Listing) -> None:
    """Remove the elements of this module's sets from the listing of a table, in place."""
    places = _definitions(Family) | _OF_PORT_SECURITY | _OF_LOCAL
    for each in listing:
        if "set" in each and (family, each["set"]["name"]) in places:
            each["set"].pop("elem", None)


# By netlink --------------------------------------------------------------------------------------


def changes(
    table: str, isolation: Isolation | None, old: Set[Element], new: Set[Element]
) -> Iterator[ElementChange]:
    """Yield the changes that turn the elements ``old`` into ``new``, and flush the caches."""
    gone, added = _by_set(old - new), _by_set(new - old)
    for place in {*gone, *added}:
        yield ElementChange(place[0], table, place[1], gone[place], added[place])
    if isolation is not None and (gone or added):
        for family, name in _caches(isolation.families):
            yield ElementChange(family, table, name, (), (), flushes=True)


def read(
    table: str,
    isolation: Isolation | None,
    families: Container[str],
    *,
    port_security: bool = False,
) -> Set[Element] | None:
    """Read the elements in the tables of some families; return None if that fails. Blocks."""
    places = _OF_LOCAL | ({} if isolation is None else _definitions(isolation.families))
    places |= _OF_PORT_SECURITY if port_security else {}
    with suppress(OSError):
        return {
            ((family, name), _as_defined(key, definition))
            for (family, name), definition in places.items()
            if family in families
            for key in read_keys(family, table, name)
        }
    return None


def _as_defined(key: Key, definition: Command) -> Key:
    # In an interval set, nft may omit the end of an interval if it equals the start.
    if isinstance(key, bytes) and "flags" in definition:
        return Interval(key, key, is_concatenated=True)
    return key
