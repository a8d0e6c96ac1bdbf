"""Deletion of stale conntrack entries.

When a node stops, the entries of its data path are deleted. The kernel makes the NAT decision for
the first datagram of a flow, and keeps it while the flow is active. A stale decision, for example
because the host moved to another network, would isolate a restarted node from its peers.

For each dump the kernel walks its whole hash table, which takes milliseconds even when empty.
A pod's start waits for that, so there is one dump, searched as bytes before anything is decoded.

Source of truth: docs/protocol/node.md#start-and-stop; linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import errno
import logging
import re
import socket
from collections.abc import Callable, Collection, Iterable
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import pack
from weftnet.base.log import kv
from weftnet.linux.netlink import NETFILTER, attribute, read_attributes
from weftnet.linux.rtnetlink import DUMP, GETFLOW, Request, RouteSocket

log = logging.getLogger(__name__)

_DELETE: Final = GETFLOW + 1
_WHAT: Final = "connection tracking"
_ALL_FAMILIES: Final = bytes(4)
#: Offsets of a message's nfgenmsg, which has the family, and of its attributes.
_FAMILY_AT, _ATTRIBUTES_AT = 16, 20
_NESTED: Final = 0x8000
#: Attributes of an entry, of its two tuples, and of a tuple's transport part.
_ORIGINAL, _REPLY, _ZONE = 1, 2, 18
_ADDRESSES, _TRANSPORT = 1, 2
_PROTOCOL, _TO_PORT = 1, 3

_Attributes = dict[int, bytes]


def delete_flows(*ports: int) -> int:
    """Delete the entries of UDP flows to ``ports`` in this network namespace; return their number.

    Blocks; errors are only logged.
    """
    packed = {port.to_bytes(2, "big") for port in ports}

    def is_wanted(entry: _Attributes) -> bool:
        transport = _part(entry[_ORIGINAL], _TRANSPORT)
        return transport[_PROTOCOL][0] == socket.IPPROTO_UDP and transport[_TO_PORT] in packed

    return _delete(packed, is_wanted)


def delete_translated_flows(addresses: Iterable[str], port: int) -> int:
    """Delete the entries of flows to a port of these addresses that DNAT has sent elsewhere.

    Blocks; errors are only logged.
    """
    packed = set(map(pack, addresses))

    def is_wanted(entry: _Attributes) -> bool:
        _, destination = _part(entry[_ORIGINAL], _ADDRESSES).values()
        responder, _ = _part(entry[_REPLY], _ADDRESSES).values()
        to_port = _part(entry[_ORIGINAL], _TRANSPORT).get(_TO_PORT) == port.to_bytes(2, "big")
        return to_port and destination in packed and responder != destination

    return _delete(packed, is_wanted)


def delete_address_flows(addresses: Iterable[str]) -> int:
    """Delete the entries of all flows from and to these addresses; return their number.

    The next owner of an address must not inherit the connections of the previous one, since
    established connections bypass the filter rules. Blocks; errors are only logged.
    """
    packed = set(map(pack, addresses))

    def is_wanted(entry: _Attributes) -> bool:
        # behind a Service only the replies have the address
        ends = (_part(entry[direction], _ADDRESSES).values() for direction in (_ORIGINAL, _REPLY))
        return not all(map(packed.isdisjoint, ends))

    return _delete(packed, is_wanted)


def _part(flow: bytes, kind: int) -> _Attributes:
    return read_attributes(read_attributes(flow)[kind])


def _delete(marks: Collection[bytes], is_wanted: Callable[[_Attributes], bool]) -> int:
    """Delete the wanted entries among those that contain one of the ``marks``."""
    if not marks:
        return 0
    is_marked = re.compile(b"|".join(map(re.escape, marks))).search

    def read(message: bytes) -> Request | None:
        if is_marked(message) and is_wanted(entry := read_attributes(message[_ATTRIBUTES_AT:])):
            return _deletion(message[_FAMILY_AT], entry)
        return None

    count = 0
    try:
        with RouteSocket(NETFILTER) as kernel:
            for deletion in kernel.listed(Request(GETFLOW, _ALL_FAMILIES, _WHAT, DUMP), read):
                if deletion is not None:
                    # the entry may have expired since it was listed
                    count += not kernel.one(deletion, errno.ENOENT).errno
    except NetlinkError as err:
        log.debug("connection tracking entries not deleted", extra=kv(err=str(err)))
    return count


def _deletion(family: int, entry: _Attributes) -> Request:
    body = bytes((family, 0, 0, 0)) + attribute(_ORIGINAL | _NESTED, entry[_ORIGINAL])
    if _ZONE in entry:
        body += attribute(_ZONE, entry[_ZONE])
    return Request(_DELETE, body, _WHAT)
