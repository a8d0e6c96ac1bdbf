"""Defines the nftables sets of port security, which hold each container's addresses. Sans-IO.

The rules in :mod:`weftnet.host.firewall.port_security` look them up, and
:mod:`weftnet.host.firewall.network_sets` collects their elements.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from weftnet.base.ip import Family
from weftnet.host.firewall.ports import Port
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import EMPTY, PORT_ADDRESSES, PORT_MACS, PORTS, Element, Set

#: The chain that counts a frame for its port and drops it, and the statements that lead there.
REFUSED: Final = "refused"
REFUSE: Final[list[Command]] = [{"counter": None}, {"goto": {"target": REFUSED}}]

SECURED: Final = "secured"
MACS: Final = "own-macs"
ADDRESSES: Final = "own-addresses"
DHCP: Final = "dhcp-clients"
#: The ports with an IPv6 address. No table has this set; only its size matters.
WITH_IPV6: Final = "with-ipv6"
SETS: Final[dict[str, Set]] = {
    SECURED: (PORTS, EMPTY),
    MACS: (PORT_MACS, EMPTY),
    ADDRESSES: (PORT_ADDRESSES[Family.IPV4], EMPTY),
    DHCP: (PORTS, EMPTY),
}


def elements_of(name: str, port: Port) -> Iterator[tuple[str, Element]]:
    """Yield a port's elements, each with the name of its set; none if its MAC is unknown."""
    if not port.mac:
        return
    yield SECURED, name
    yield MACS, (name, port.mac)
    yield from ((ADDRESSES, (name, str(each.ip))) for each in port.addresses_in(Family.IPV4))
    if port.addresses_in(Family.IPV6):
        yield WITH_IPV6, name
    if not port.addresses:
        yield DHCP, name
