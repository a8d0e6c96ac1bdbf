"""Defines the nftables sets of port security, which hold each container's addresses. Sans-IO.

The rules in :mod:`weftnet.host.firewall.port_security` look them up, and
:mod:`weftnet.host.firewall.network_sets` writes and reads their elements.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from weftnet.base.ip import Family
from weftnet.host.firewall.expressions import address_type
from weftnet.host.firewall.ports import Port
from weftnet.linux.packet_filter.nft import Command

#: The chain that counts a frame for its port and drops it, and the statements that lead there.
REFUSED: Final = "refused"
REFUSE: Final[list[Command]] = [{"counter": None}, {"goto": {"target": REFUSED}}]

SECURED: Final = "secured"
MACS: Final = "own-macs"
ADDRESSES: Final = "own-addresses"
DHCP: Final = "dhcp-clients"
#: The type of each set's keys.
TYPES: Final[dict[str, str | list[str]]] = {
    SECURED: "ifname",
    MACS: ["ifname", "ether_addr"],
    ADDRESSES: ["ifname", address_type(Family.IPV4)],
    DHCP: "ifname",
}


def keys_of(ifname: bytes, port: Port) -> Iterator[tuple[str, bytes]]:
    """Yield a port's elements as set name and binary key. Yield nothing if its MAC is unknown."""
    if not port.mac:
        return
    yield SECURED, ifname
    yield MACS, ifname + bytes.fromhex(port.mac.replace(":", "")) + bytes(2)
    yield from ((ADDRESSES, ifname + each.packed) for each in port.addresses_in(Family.IPV4))
    if not port.addresses:
        yield DHCP, ifname
