"""This module reads the elements that rules have added to nftables sets, through netlink.

Ref: Linux include/uapi/linux/netfilter/nf_tables.h and nfnetlink.h.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, NetlinkSocket, attribute, each_attribute, read_attributes
from weftnet.linux.packet_filter.nft_events import FAMILIES

_GET_ELEMENTS: Final = uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETSETELEM
_ATTRIBUTES_AT: Final = HEADER.size + 4


def read_packets(family: str, table: str, name: str) -> dict[bytes, int]:
    """Return the packet count of each key in a set that rules fill. This call blocks.

    Before version 1.0.6, nft ignores a counter in such a rule's JSON. An element then counts as 1.

    Raises:
        OSError: the kernel refused, or has no such set.
    """
    found = {}
    for element in _dump(family, table, name):
        key = _nested(element, uapi.NFTA_SET_ELEM_KEY, uapi.NFTA_DATA_VALUE)
        path = (uapi.NFTA_SET_ELEM_EXPR, uapi.NFTA_EXPR_DATA, uapi.NFTA_COUNTER_PACKETS)
        found[key] = int.from_bytes(_nested(element, *path)) or 1
    return found


def _dump(family: str, table: str, name: str) -> Iterator[bytes]:
    head = (
        bytes([FAMILIES[family], 0, 0, 0])
        + attribute(uapi.NFTA_SET_ELEM_LIST_TABLE, table)
        + attribute(uapi.NFTA_SET_ELEM_LIST_SET, name)
    )
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for message in kernel.stream(_GET_ELEMENTS, head):
            attributes = read_attributes(message[_ATTRIBUTES_AT:])
            listed = attributes.get(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, b"")
            yield from (bytes(element) for _, element in each_attribute(listed))


def _nested(content: bytes, *path: int) -> bytes:
    """Return the attribute at the end of a path of nested attributes; empty if it is missing."""
    for kind in path:
        content = bytes(read_attributes(content).get(kind, b""))
    return content
