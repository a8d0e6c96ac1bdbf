"""Gateway addresses that the node adds to the user's bridges.

A container on such a bridge has that address as its gateway. The node marks the address by its
label, ``<bridge>:weft``, which ``ip addr`` shows at the end of the line. The kernel keeps the label
exactly as long as the address, so no state file is needed, and any program on the host can read it.
An IPv6 address has no label, and is marked by its metric (:class:`weftnet.linux.addresses.Mark`).
"""

from __future__ import annotations

import errno
from ipaddress import IPv6Interface
from typing import Any, Final

from weftnet.base.ip import Interface
from weftnet.linux import link_requests as req
from weftnet.linux.addresses import Mark, add_marked, address_of, list_messages, mark_of
from weftnet.linux.errors import BridgeMissingError
from weftnet.linux.links import find_link, find_link_of
from weftnet.linux.rtnetlink import RouteSocket

_MARK: Final = ":weft"
#: The kernel has 16 bytes for a label, and one of them is the terminator.
_LABEL_LEN_MAX: Final = 15


def add_gateway(host: RouteSocket, bridge: str, address: Interface) -> bool:
    """Add a marked address to a bridge; return False if the bridge has it already.

    An IPv4 address without the mark, as earlier releases added it, is replaced by a marked one.

    Raises:
        BridgeMissingError: the bridge does not exist.
        NetlinkError: the kernel refused.
    """
    link = find_link(host, bridge)
    if link is None:
        raise BridgeMissingError(
            "use", bridge, f"no such bridge; create it: ip link add {bridge} type bridge"
        )
    there = _read(list_messages(host, link.index))
    if (link.index, address, True) in there:
        return False
    if isinstance(address, IPv6Interface):
        if any(each.ip == address.ip for _, each, _ in there):
            return False
        host.one(add_marked(link.index, address, Mark.GATEWAY))
        return True
    label = bridge[: _LABEL_LEN_MAX - len(_MARK)] + _MARK
    add = req.add_address(link.index, address, label)
    if (link.index, address, False) in there:
        # with the first address of a subnet the kernel would remove the others, too
        if sum(each.network == address.network for _, each, _ in there) > 1:
            return False
        host.one(req.delete_address(link.index, address), errno.EADDRNOTAVAIL)
    host.one(add, errno.EEXIST)
    return True


def remove_gateway(host: RouteSocket, bridge: str, address: Interface) -> None:
    """Remove an address from a bridge, if both exist.

    Raises:
        NetlinkError: the kernel refused.
    """
    link = find_link(host, bridge)
    if link is not None:
        host.one(req.delete_address(link.index, address), errno.EADDRNOTAVAIL)


def list_gateways(host: RouteSocket) -> list[tuple[str, Interface]]:
    """List bridge and address of every marked address on this host.

    Raises:
        NetlinkError: the kernel refused to list them.
    """
    found = _read(list_messages(host))
    gateways = []
    for index, address, marked in found:
        if marked and (link := find_link_of(host, index)) is not None:
            gateways.append((link.name, address))
    return gateways


def _read(messages: list[Any]) -> list[tuple[int, Interface, bool]]:
    """List each message's interface index and address, and whether the address has the mark."""
    return [
        (
            message["index"],
            address_of(message),
            str(message.get_attr("IFA_LABEL")).endswith(_MARK) or mark_of(message) is Mark.GATEWAY,
        )
        for message in messages
    ]
