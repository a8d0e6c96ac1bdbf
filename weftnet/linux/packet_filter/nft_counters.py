"""This module reads what nftables rules have counted or added to a set, through netlink.

``nft list counters`` would first read every element of every set on the host, which takes seconds
in a large cluster. The functions block, and may raise OSError.

Ref: Linux include/uapi/linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

from weftnet.linux import uapi
from weftnet.linux.netlink import attribute, each_attribute, read_attributes, text_of
from weftnet.linux.packet_filter.nft_chains import dump


def list_counters(family: str, table: str) -> dict[str, int]:
    """Return the packet count of each named counter in a table, or {} if the table is missing."""
    kind = attribute(uapi.NFTA_OBJ_TYPE, uapi.NFT_OBJECT_COUNTER.to_bytes(4))
    return {
        text_of(each[uapi.NFTA_OBJ_NAME]): int.from_bytes(
            _nested(each[uapi.NFTA_OBJ_DATA], uapi.NFTA_COUNTER_PACKETS)
        )
        for each in dump(uapi.NFT_MSG_GETOBJ, family, table, kind)
    }


def read_packets(family: str, table: str, name: str) -> dict[bytes, int]:
    """Return the packet count of each key in a set that rules fill.

    Before version 1.0.6, nft ignores a counter in such a rule's JSON. An element then counts as 1.
    """
    found, of_set = {}, attribute(uapi.NFTA_SET_ELEM_LIST_SET, name)
    for message in dump(uapi.NFT_MSG_GETSETELEM, family, table, of_set):
        for _, element in each_attribute(message.get(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, b"")):
            key = _nested(element, uapi.NFTA_SET_ELEM_KEY, uapi.NFTA_DATA_VALUE)
            path = (uapi.NFTA_SET_ELEM_EXPR, uapi.NFTA_EXPR_DATA, uapi.NFTA_COUNTER_PACKETS)
            found[key] = int.from_bytes(_nested(element, *path)) or 1
    return found


def _nested(content: bytes, *path: int) -> bytes:
    """Return the attribute at the end of a path of nested attributes; empty if it is missing."""
    for kind in path:
        content = bytes(read_attributes(content).get(kind, b""))
    return content
