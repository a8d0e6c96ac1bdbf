"""Lookups in ipsets by netlink, which need no ``ipset`` command and no listing of a long ban list.

Source of truth: Linux include/uapi/linux/netfilter/ipset/ip_set.h.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux.netlink import ACK, NETFILTER, NetlinkSocket, attribute
from weftnet.linux.packet_filter.nft_netlink import nested

_TEST: Final = 6 << 8 | 11
_PROTOCOL, _NAME, _DATA = 1, 2, 7
_OLDEST_PROTOCOL: Final = b"\6"
_IP: Final = 1
#: The attributes for an address, with the flag for network byte order.
_ADDRESS: Final = {Family.IPV4: 0x4001, Family.IPV6: 0x4002}
#: IPSET_ERR_EXIST, which is the response to a test if the set lacks the element.
_ABSENT: Final = 4103


def find_addresses(name: str, addresses: Iterable[bytes]) -> set[bytes]:
    """Return those of the packed addresses that an ipset matches. Blocks.

    Raises:
        OSError: the kernel refused, as it does if the set's elements are more than addresses.
    """
    head = bytes([socket.AF_INET, 0, 0, 0])
    head += attribute(_PROTOCOL, _OLDEST_PROTOCOL) + attribute(_NAME, name)
    found: set[bytes] = set()
    with NetlinkSocket(NETFILTER) as kernel:
        for each in addresses:
            element = nested(_DATA, nested(_IP, attribute(_ADDRESS[Family.of(each)], each)))
            try:
                kernel.transact([(_TEST, ACK, head + element)])
            except OSError as err:
                if err.errno != _ABSENT:
                    raise
            else:
                found.add(each)
    return found
