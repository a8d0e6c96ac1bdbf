"""The netlink calls that add, remove and list the addresses of bridges.

The node marks the addresses that it adds, so that it can recognise them later. An IPv4 gateway on a
user's bridge gets the label ``<bridge>:weft``. The kernel keeps the label exactly as long as the
address, and any program on the host can read it. IPv6 addresses have no labels, so they are marked
by their metric (:class:`weftnet.linux.addresses.Mark`).

Every function blocks, and raises NetlinkError if the kernel refuses.
"""

from __future__ import annotations

import errno
from ipaddress import IPv6Interface
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Interface
from weftnet.host.bridge import OF_THE_RANGE, covers
from weftnet.linux import link_requests as req
from weftnet.linux.addresses import (
    LinkAddress,
    Mark,
    add_marked,
    list_addresses,
)
from weftnet.linux.devices import index_of
from weftnet.linux.errors import BridgeMissingError
from weftnet.linux.links import find_link, find_link_of
from weftnet.linux.rtnetlink import RouteSocket

_MARK: Final = ":weft"
#: The kernel has 16 bytes for a label, and one of them is the terminator.
_LABEL_LEN_MAX: Final = 15


def add_exposed(bridge: str, address: Interface, of_range: bool) -> bool:
    """Add an address to the node's bridge; return False if the bridge has it already.

    With ``of_range`` the address is marked as coming from the network's address range.
    """
    if not (index := index_of(bridge)):
        raise NetlinkError("find", bridge, "no such bridge; is the router running?", errno.ENODEV)
    if isinstance(address, IPv6Interface):
        return _add_ipv6(index, address, Mark.MAPPED if of_range else Mark.FIXED)
    with RouteSocket() as host:
        is_marked = _list_ipv4(host, index).get(address)
        if is_marked is None or (of_range and not is_marked):
            _put_ipv4(host, index, address, of_range)
        return is_marked is None


def remove_exposed(bridge: str, address: Interface) -> None:
    """Remove an address from the node's bridge, if both exist."""
    with RouteSocket() as host:
        if (link := find_link(host, bridge)) is None:
            return
        index = link.index
        before = _list_ipv4(host, index)
        # These errors mean that the address is already gone, or that IPv6 is disabled.
        gone = (errno.EADDRNOTAVAIL, errno.ENXIO, errno.EOPNOTSUPP)
        host.one(req.delete_address(index, address), *gone)
        # Deleting the primary address of a subnet also deletes its secondaries, so restore them.
        after = _list_ipv4(host, index)
        for other, of_range in before.items():
            if other != address and other not in after:
                _put_ipv4(host, index, other, of_range)


def _list_ipv4(host: RouteSocket, index: int) -> dict[Interface, bool]:
    """Return a link's IPv4 addresses, and whether each is marked as from the allocation range."""
    found = list_addresses(host, index, in_networks=True)
    return {one.address: one.protocol == OF_THE_RANGE for one in found if one.address.version == 4}


def _put_ipv4(host: RouteSocket, index: int, address: Interface, of_range: bool) -> None:
    host.one(req.replace_address(index, address, OF_THE_RANGE if of_range else 0))


def _add_ipv6(index: int, address: IPv6Interface, mark: Mark) -> bool:
    """Add an IPv6 address. A link can have it with only one prefix length, so keep the shortest."""
    with RouteSocket() as host:
        found = list_addresses(host, index)
        same = next((each for each in found if each.address.ip == address.ip), None)
        if same is not None and covers(there := same.address, address):
            if same.mark is not mark and isinstance(there, IPv6Interface):
                host.one(add_marked(index, there, mark))
            return False
        if same is not None:
            host.one(req.delete_address(index, same.address), errno.EADDRNOTAVAIL)
        else:  # The link may have the address as a /128, as the anycast gateway of a network.
            host.one(req.delete_address(index, IPv6Interface(address.ip)), errno.EADDRNOTAVAIL)
        host.one(add_marked(index, address, mark))
        return True


def add_gateway(bridge: str, address: Interface) -> bool:
    """Add a marked address to a bridge; return False if the bridge has it already.

    Raises:
        BridgeMissingError: the bridge does not exist.
    """
    with RouteSocket() as host:
        link = find_link(host, bridge)
        if link is None:
            raise BridgeMissingError(
                "use", bridge, f"no such bridge; create it: ip link add {bridge} type bridge"
            )
        there = _read(list_addresses(host, link.index))
        if any(each == address for _, each, _ in there):
            return False
        if isinstance(address, IPv6Interface):
            if any(each.ip == address.ip for _, each, _ in there):
                return False
            host.one(add_marked(link.index, address, Mark.GATEWAY))
            return True
        label = bridge[: _LABEL_LEN_MAX - len(_MARK)] + _MARK
        host.one(req.add_address(link.index, address, label), errno.EEXIST)
        return True


def remove_gateway(bridge: str, address: Interface) -> None:
    """Remove an address from a bridge, if both exist."""
    with RouteSocket() as host:
        if (link := find_link(host, bridge)) is not None:
            host.one(req.delete_address(link.index, address), errno.EADDRNOTAVAIL)


def list_gateways() -> list[tuple[str, Interface]]:
    """List bridge and address of every marked gateway on this host."""
    with RouteSocket() as host:
        return [
            (link.name, address)
            for index, address, marked in _read(list_addresses(host))
            if marked and (link := find_link_of(host, index)) is not None
        ]


def _read(found: list[LinkAddress]) -> list[tuple[int, Interface, bool]]:
    """List each address with its interface index, and whether it has a gateway's mark."""
    return [
        (each.index, each.address, each.label.endswith(_MARK) or each.mark is Mark.GATEWAY)
        for each in found
    ]
