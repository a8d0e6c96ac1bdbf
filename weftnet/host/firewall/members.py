"""The sets that say which ports are on which isolated networks.

They change with every container, so their elements are written and read by netlink, without nft.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Final

from weftnet.base.ip import Family
from weftnet.host.firewall.networks import Isolation, address_at, merged, solicited
from weftnet.host.firewall.ports import Port, Ports
from weftnet.linux.packet_filter.nft import Command, Listing
from weftnet.linux.packet_filter.nft_elements import ElementChange, Key, read_keys

#: The ports on any isolated network, and those that are on no other network.
PORTS, CLOSED = "member-ports", "closed-ports"
MACS, PORT_MACS = "member-macs", "member-port-macs"
#: Each port with the addresses of its networks; in IPv6 also with their solicited-node groups.
ADDRESSES: Final = {Family.IPV4: "port-networks", Family.IPV6: "port-networks6"}
_TYPES: Final[dict[str, Command]] = {
    PORTS: {"type": "ifname"},
    CLOSED: {"type": "ifname"},
    MACS: {"type": "ether_addr"},
    PORT_MACS: {"type": ["ifname", "ether_addr"]},
    ADDRESSES[Family.IPV4]: {"type": ["ifname", "ipv4_addr"], "flags": ["interval"]},
    ADDRESSES[Family.IPV6]: {"type": ["ifname", "ipv6_addr"], "flags": ["interval"]},
}
_FAMILY: Final = "bridge"
_NAME_LEN: Final = 16
_MAC_LEN: Final = 6

#: The name of a set, and a key in it.
Element = tuple[str, Key]


class Members:
    """Computes the elements for ports, and keeps those of ports that have not changed."""

    def __init__(self) -> None:
        self._isolation: Isolation | None = None
        self._known: Mapping[str, tuple[Port, tuple[Element, ...]]] = {}

    def elements(self, isolation: Isolation | None, ports: Ports) -> Set[Element]:
        """Return the elements of all sets."""
        if isolation is None:
            return set()
        known = self._known if isolation is self._isolation else {}
        self._isolation = isolation
        self._known = {
            name: known[name]
            if name in known and known[name][0] == port
            else (port, tuple(_elements(isolation, name, port)))
            for name, port in ports.items()
        }
        return {one for _, each in self._known.values() for one in each}


def _elements(isolation: Isolation, name: str, port: Port) -> Iterator[Element]:
    subnets = set(filter(None, map(isolation.subnet_of, port.addresses)))
    if not subnets:
        return
    ifname = name.encode().ljust(_NAME_LEN, b"\0")
    yield PORTS, ifname
    if not isolation.open_addresses(port):
        yield CLOSED, ifname
    if mac := bytes.fromhex(port.mac.replace(":", "")):
        yield MACS, mac
        yield PORT_MACS, ifname + mac + bytes(2)  # each field is padded to four bytes
    numbers = merged(one for each in subnets for one in isolation.subnets[each])
    for family in isolation.families:
        groups = solicited(numbers) if family is Family.IPV6 else ()
        for span in (*isolation.spans_in(family, numbers), *groups):
            first, last = (ifname + address_at(family, each).packed for each in span)
            yield ADDRESSES[family], (first, last)


def add_sets(where: Command) -> list[Command]:
    """Return the commands for the empty sets in the new table ``where`` (family and table)."""
    return [{"add": {"set": where | {"name": name} | kind}} for name, kind in _TYPES.items()]


def fill_sets(table: str, elements: Set[Element]) -> list[Command]:
    """Return the commands that add these elements."""
    commands: list[Command] = []
    for name in _TYPES:
        where = {"family": _FAMILY, "table": table, "name": name}
        if listed := [_expression(key) for key in sorted(_keys(name, elements))]:
            commands.append({"add": {"element": where | {"elem": listed}}})
    return commands


def _keys(name: str, elements: Set[Element]) -> list[Key]:
    return [key for each, key in elements if each == name]


def _expression(key: Key) -> Any:
    if isinstance(key, tuple):
        first, last = (str(ip_address(each[_NAME_LEN:])) for each in key)
        addresses = first if first == last else {"range": [first, last]}
        return {"concat": [_expression(key[0][:_NAME_LEN]), addresses]}
    if len(key) == _MAC_LEN:
        return key.hex(":")
    name, mac = key[:_NAME_LEN].rstrip(b"\0").decode(), key[_NAME_LEN:][:_MAC_LEN]
    return {"concat": [name, mac.hex(":")]} if mac else name


def changes(table: str, old: Set[Element], new: Set[Element]) -> list[ElementChange]:
    """Return the changes from some elements to others."""
    gone, added = old - new, new - old
    return [
        ElementChange(_FAMILY, table, one, _keys(one, gone), _keys(one, added)) for one in _TYPES
    ]


def read(table: str) -> Set[Element] | None:
    """Read the elements from the kernel; return None if that fails. Blocks."""
    with suppress(OSError):
        return {
            # nft may leave out an end that equals the start
            (name, (key, key) if isinstance(key, bytes) and "flags" in kind else key)
            for name, kind in _TYPES.items()
            for key in read_keys(_FAMILY, table, name)
        }
    return None


def remove_elements(listing: Listing) -> None:
    """Remove the elements of these sets from a listing."""
    for each in listing:
        if each.get("set", {}).get("name") in _TYPES:
            each["set"].pop("elem", None)
