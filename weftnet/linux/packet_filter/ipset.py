"""This module tests through netlink whether an ipset contains an address.

It needs no ``ipset`` command, and it never lists a set, which may be a very long ban list.

Ref: Linux include/uapi/linux/netfilter/ipset/ip_set.h.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket, attribute
from weftnet.linux.packet_filter.nft_netlink import nested

_TEST: Final = uapi.NFNL_SUBSYS_IPSET << 8 | uapi.IPSET_CMD_TEST
_OLDEST_PROTOCOL: Final = bytes([uapi.IPSET_PROTOCOL_MIN])
#: The attributes for an address, with the flag for network byte order.
_ADDRESS: Final = {
    Family.IPV4: uapi.IPSET_ATTR_IPADDR_IPV4 | uapi.NLA_F_NET_BYTEORDER,
    Family.IPV6: uapi.IPSET_ATTR_IPADDR_IPV6 | uapi.NLA_F_NET_BYTEORDER,
}


def find_addresses(name: str, addresses: Iterable[bytes]) -> set[bytes]:
    """Return the packed addresses among ``addresses`` that the ipset matches. This call blocks.

    Raises:
        OSError: the kernel refused, for example because the set's elements are not plain addresses.
    """
    head = bytes([socket.AF_INET, 0, 0, 0])
    head += attribute(uapi.IPSET_ATTR_PROTOCOL, _OLDEST_PROTOCOL)
    head += attribute(uapi.IPSET_ATTR_SETNAME, name)
    found: set[bytes] = set()
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for each in addresses:
            element = nested(
                uapi.IPSET_ATTR_DATA,
                nested(uapi.IPSET_ATTR_IP, attribute(_ADDRESS[Family.of(each)], each)),
            )
            try:
                kernel.transact([(_TEST, uapi.NLM_F_ACK, head + element)])
            except OSError as err:
                # In response to a test, this error means that the set lacks the element.
                if err.errno != uapi.IPSET_ERR_EXIST:
                    raise
            else:
                found.add(each)
    return found
