"""This module reads the named counters of an nftables table through netlink.

``nft list counters`` would first read every element of every set on the host, which takes seconds
in a large cluster.

Ref: Linux include/uapi/linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

from typing import Final

from weftnet.base.errors import NftError
from weftnet.base.threads import run_in_thread
from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, NetlinkSocket, attribute, read_attributes, text_of
from weftnet.linux.packet_filter.nft_events import FAMILIES

_GET_OBJECTS: Final = uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETOBJ
_COUNTER: Final = uapi.NFT_OBJECT_COUNTER.to_bytes(4, "big")
_ATTRIBUTES_AT: Final = HEADER.size + 4


async def read_counters(family: str, table: str) -> dict[str, int]:
    """Return the packet count of each named counter in a table, or {} if the table is missing.

    Raises:
        NftError: the kernel has no nftables, or this process lacks the privilege.
    """
    try:
        return await run_in_thread(list_counters, family, table)
    except OSError as err:
        raise NftError("list", "counters", err.strerror or str(err), err.errno or 0) from err


def list_counters(family: str, table: str) -> dict[str, int]:
    """Read the counters as :func:`read_counters` does, but blocking. May raise OSError."""
    request = bytes((FAMILIES[family], 0, 0, 0)) + attribute(uapi.NFTA_OBJ_TABLE, table)
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        messages = list(
            kernel.stream(_GET_OBJECTS, request + attribute(uapi.NFTA_OBJ_TYPE, _COUNTER))
        )
    objects = (read_attributes(each[_ATTRIBUTES_AT:]) for each in messages)
    return {
        text_of(each[uapi.NFTA_OBJ_NAME]): int.from_bytes(
            read_attributes(each[uapi.NFTA_OBJ_DATA])[uapi.NFTA_COUNTER_PACKETS], "big"
        )
        for each in objects
    }
