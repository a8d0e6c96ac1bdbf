"""This module looks up conntrack entries, and deletes stale ones.

For example, a node that stops deletes the entries of the UDP flows between its router and other
hosts. The kernel makes the NAT decision for the first datagram of a flow, and keeps the decision
while the flow is active. If the host has moved to another network, such a stale decision would
isolate a restarted node from its peers.

For each dump, the kernel walks its whole hash table, which takes milliseconds even if the table is
empty. Listing an entry costs the kernel about seven times as much as skipping one. But a filter
(CTA_FILTER) can name only one address in one direction. So if the table is large and a few filters
suffice, this module requests one filtered dump for each. Otherwise it dumps the whole table once.

In both cases, C code (``DumpSearch``) selects the wanted entries from the dump. So it does no harm
that kernels before 5.8 ignore the filter. IPv6 addresses are never filtered in the kernel, because
most kernels invert that comparison.

Ref: docs/operate/service.md#start-and-stop; linux/netfilter/nfnetlink_conntrack.h.
"""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Final

from weftnet.base.ip import Address, Family, pack, unpack
from weftnet.base.log import kv
from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket, attribute, read_attributes
from weftnet.linux.packet_filter.ctnetlink import ADDRESS_ATTRIBUTES, DELETE_ENTRY, GET_ENTRY
from weftnet.linux.packet_filter.nft_netlink import nested

if TYPE_CHECKING:
    from weftnet.native.conntrack import DumpSearch

log = logging.getLogger(__name__)

_COUNT: Final = Path("/proc/sys/net/netfilter/nf_conntrack_count")
#: Maximum number of filtered dumps that can be faster than one whole dump, and the number of
#: entries that the table must have to justify each additional dump.
_DUMPS_MAX, _ENTRIES_PER_DUMP = 4, 5000
#: Offsets in a message: the address family in its nfgenmsg, and the first attribute.
_FAMILY_AT, _ATTRIBUTES_AT = 16, 20
#: ``DumpSearch.ignore`` works only if the search was given a conntrack mark, and it never skips the
#: entries with that mark. This is a mark that entries normally do not have, so any may be skipped.
_NO_MARK: Final = 0xFFFFFFFF
#: For each family, a pattern that captures the source address of a tuple. The address follows the
#: attribute headers of CTA_TUPLE_IP and of the address itself.
_SOURCES: Final = [
    re.compile(
        re.escape(nested(uapi.CTA_TUPLE_IP, each * 2)[:8]) + b"(.{%d})" % len(each[4:]), re.DOTALL
    )
    for each in (attribute(uapi.CTA_IP_V4_SRC, bytes(4)), attribute(uapi.CTA_IP_V6_SRC, bytes(16)))
]
#: The start of Linux's default for net.ipv4.ip_local_port_range.
_FIRST_EPHEMERAL: Final = 32768

#: A socket: its own packed address and port, then those of its peer.
Endpoints = tuple[bytes, int, bytes, int]
_Attributes = dict[int, bytes]


def delete_flows(
    *ports: int,
    is_destination: Callable[[str], bool] = lambda _: True,
    spares_translated: bool = False,
) -> int:
    """Delete the entries of UDP flows to ``ports`` in this network namespace, and count them.

    This call blocks. Errors are logged and not raised.
    """
    packed = {port.to_bytes(2, "big") for port in ports}

    def is_wanted(entry: _Attributes) -> bool:
        transport = _part(entry[uapi.CTA_TUPLE_ORIG], uapi.CTA_TUPLE_PROTO)
        if (
            transport[uapi.CTA_PROTO_NUM][0] != socket.IPPROTO_UDP
            or transport[uapi.CTA_PROTO_DST_PORT] not in packed
        ):
            return False
        _, destination = _part(entry[uapi.CTA_TUPLE_ORIG], uapi.CTA_TUPLE_IP).values()
        responder, _ = _part(entry[uapi.CTA_TUPLE_REPLY], uapi.CTA_TUPLE_IP).values()
        is_spared = spares_translated and responder != destination
        return not is_spared and is_destination(unpack(destination))

    udp = attribute(uapi.CTA_PROTO_NUM, bytes([socket.IPPROTO_UDP]))
    parts = (
        nested(uapi.CTA_TUPLE_PROTO, udp, attribute(uapi.CTA_PROTO_DST_PORT, port))
        for port in [*packed][:_DUMPS_MAX]
    )
    fields = uapi.CTA_FILTER_F_CTA_PROTO_NUM | uapi.CTA_FILTER_F_CTA_PROTO_DST_PORT
    dumps = [
        _filter(family, uapi.CTA_TUPLE_ORIG, part, fields) for part in parts for family in Family
    ]
    return _delete(packed, _cheapest(dumps), is_wanted)


def delete_translated_flows(addresses: Iterable[str], port: int) -> int:
    """Delete the entries of flows to ``port`` of these addresses that DNAT has sent elsewhere.

    Return the number of deleted entries. This call blocks. Errors are logged and not raised.
    """
    packed = set(map(pack, addresses))

    def is_wanted(entry: _Attributes) -> bool:
        _, destination = _part(entry[uapi.CTA_TUPLE_ORIG], uapi.CTA_TUPLE_IP).values()
        responder, _ = _part(entry[uapi.CTA_TUPLE_REPLY], uapi.CTA_TUPLE_IP).values()
        transport = _part(entry[uapi.CTA_TUPLE_ORIG], uapi.CTA_TUPLE_PROTO)
        to_port = transport.get(uapi.CTA_PROTO_DST_PORT) == port.to_bytes(2, "big")
        return to_port and destination in packed and responder != destination

    return _delete([port.to_bytes(2, "big")], [_head()] if packed else [], is_wanted)


def delete_address_flows(addresses: Iterable[str]) -> int:
    """Delete the entries of all flows from and to these addresses, and count them.

    The next owner of an address must not inherit the connections of the previous owner,
    because established connections bypass the filter rules. This call blocks. Errors are
    logged and not raised.
    """
    packed = set(map(pack, addresses))
    return _delete(packed, dumps_for(packed))


def delete_reversed_flows(addresses: Iterable[bytes]) -> list[Endpoints]:
    """Delete the entries of these packed addresses' flows that seem to begin at the server.

    Return the client's end of each such TCP connection. This call blocks. Errors are logged and
    not raised.
    """
    packed, clients = set(addresses), []

    def is_wanted(entry: _Attributes) -> bool:
        if not has_missed_start(entry):
            return False
        source, target = _part(entry[uapi.CTA_TUPLE_ORIG], uapi.CTA_TUPLE_IP).values()
        transport = _part(entry[uapi.CTA_TUPLE_ORIG], uapi.CTA_TUPLE_PROTO)
        port, target_port = (
            int.from_bytes(transport[each])
            for each in (uapi.CTA_PROTO_SRC_PORT, uapi.CTA_PROTO_DST_PORT)
        )
        if (is_reversed := seems_to_serve(port, target_port)) and uapi.CTA_PROTOINFO in entry:
            clients.append((target, target_port, source, port))
        return is_reversed

    _delete(packed, dumps_for(packed), is_wanted)
    return clients


def has_missed_start(entry: _Attributes) -> bool:
    """Return whether conntrack may have first seen a TCP or UDP flow in its middle."""
    (protocol,) = _part(entry[uapi.CTA_TUPLE_ORIG], uapi.CTA_TUPLE_PROTO)[uapi.CTA_PROTO_NUM]
    if int.from_bytes(entry[uapi.CTA_STATUS]) & uapi.IPS_NAT_MASK:
        return False
    if protocol != socket.IPPROTO_TCP:
        return protocol == socket.IPPROTO_UDP
    state = _part(entry[uapi.CTA_PROTOINFO], uapi.CTA_PROTOINFO_TCP)
    flags = state[uapi.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL][0]
    is_liberal = flags & uapi.IP_CT_TCP_FLAG_BE_LIBERAL
    return bool(is_liberal and not flags & uapi.IP_CT_TCP_FLAG_WINDOW_SCALE)


def seems_to_serve(port: int, peer_port: int) -> bool:
    """Return whether of two ports only the peer's is in the range from which clients get theirs."""
    return port < _FIRST_EPHEMERAL <= peer_port


def flow_tuple(direction: int, protocol: int, ends: Endpoints) -> bytes:
    """Return the attribute CTA_TUPLE_ORIG or CTA_TUPLE_REPLY for the packets that an end sends."""
    source, source_port, target, target_port = ends
    of_source, of_target = ADDRESS_ATTRIBUTES[Family.of(source)]
    return nested(
        direction,
        nested(uapi.CTA_TUPLE_IP, attribute(of_source, source), attribute(of_target, target)),
        nested(
            uapi.CTA_TUPLE_PROTO,
            attribute(uapi.CTA_PROTO_NUM, bytes([protocol])),
            attribute(uapi.CTA_PROTO_SRC_PORT, source_port.to_bytes(2)),
            attribute(uapi.CTA_PROTO_DST_PORT, target_port.to_bytes(2)),
        ),
    )


def find_entry(kernel: NetlinkSocket, protocol: int, ends: Endpoints) -> _Attributes | None:
    """Return the entry that has these ends in either direction, or None. May raise OSError."""
    body = _head(Family.of(ends[0]).af) + flow_tuple(uapi.CTA_TUPLE_ORIG, protocol, ends)
    try:
        return read_attributes(kernel.request(GET_ENTRY, body, length=1024)[_ATTRIBUTES_AT:])
    except FileNotFoundError:
        return None


def translated_source(source: tuple[Address, int], target: tuple[Address, int]) -> Address | None:
    """Return the source address that a UDP flow has after NAT, or None if the flow has no entry.

    The kernel keeps an entry only after a packet has passed all hooks. This call blocks, and may
    raise OSError.
    """
    ends = source[0].packed, source[1], target[0].packed, target[1]
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        if (entry := find_entry(kernel, socket.IPPROTO_UDP, ends)) is None:
            return None
    _, translated = _part(entry[uapi.CTA_TUPLE_REPLY], uapi.CTA_TUPLE_IP).values()
    return ip_address(translated)


def flow_addresses() -> set[bytes]:
    """Return the packed client and server addresses of all flows. Blocks, and may raise OSError."""
    found: set[bytes] = set()
    only_end = search_for(())

    def select(datagram: bytes) -> Iterable[bytes]:
        found.update(*(each.findall(datagram) for each in _SOURCES))
        return only_end.select(datagram)

    with NetlinkSocket(uapi.NETLINK_NETFILTER) as reader:
        list(reader.stream(GET_ENTRY, _head(), select))
    return found


def flow_ends(clients: Collection[bytes], servers: Iterable[bytes]) -> set[tuple[bytes, bytes]]:
    """Return the client and the server of each flow between these packed addresses.

    The result may include other flows too. This call blocks.

    Raises:
        OSError: the kernel refused.
    """
    found, search = set(), search_for(servers, _NO_MARK)
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for dump in dumps_for(clients):
            for _ in kernel.stream(GET_ENTRY, dump, search.select):
                found.add(search.ends())
                search.ignore()
    return found


def dumps_for(addresses: Collection[bytes]) -> list[bytes]:
    """Return dump requests that together list all flows from or to these packed addresses.

    The dumps may list other flows too.
    """
    ipv4 = [each for each in addresses if len(each) == 4]
    dumps = [
        # Filter the reply tuple too. If the server is behind a Kubernetes Service, only that tuple
        # has the server's address.
        _filter(
            Family.IPV4,
            direction,
            nested(uapi.CTA_TUPLE_IP, attribute(uapi.CTA_IP_V4_SRC, each)),
            uapi.CTA_FILTER_F_CTA_IP_SRC,
        )
        for each in ipv4[:_DUMPS_MAX]
        for direction in (uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_REPLY)
    ]
    return _cheapest(dumps if len(ipv4) == len(addresses) else [*dumps, _head(socket.AF_INET6)])


def search_for(keys: Iterable[bytes], mark: int = 0) -> DumpSearch:
    """Return a search of conntrack dumps for ``keys``.

    The C library is imported here, so that commands which only import this module do not load it.
    """
    from weftnet.native.conntrack import DumpSearch

    return DumpSearch(keys, mark)


def identify(family: int, entry: _Attributes) -> bytes:
    """Return the start of a request that changes or deletes an entry."""
    zone = attribute(uapi.CTA_ZONE, entry[uapi.CTA_ZONE]) if uapi.CTA_ZONE in entry else b""
    return _head(family) + nested(uapi.CTA_TUPLE_ORIG, entry[uapi.CTA_TUPLE_ORIG]) + zone


def _head(family: int = socket.AF_UNSPEC) -> bytes:
    return bytes((family, 0, 0, 0))


def _filter(family: Family, direction: int, part: bytes, fields: int) -> bytes:
    kind = (
        uapi.CTA_FILTER_ORIG_FLAGS
        if direction == uapi.CTA_TUPLE_ORIG
        else uapi.CTA_FILTER_REPLY_FLAGS
    )
    return (
        _head(family.af)
        + nested(direction, part)
        + nested(uapi.CTA_FILTER, attribute(kind, fields))
    )


def _cheapest(dumps: list[bytes]) -> list[bytes]:
    """Return these dump requests, or a single request for the whole table if that is faster."""
    try:
        affordable = min(1 + int(_COUNT.read_bytes()) // _ENTRIES_PER_DUMP, _DUMPS_MAX)
    except OSError:
        affordable = 1
    return dumps if len(dumps) <= affordable else [_head()]


def _part(flow: bytes, kind: int) -> _Attributes:
    return read_attributes(read_attributes(flow)[kind])


def _delete(
    keys: Iterable[bytes],
    dumps: Iterable[bytes],
    is_wanted: Callable[[_Attributes], bool] = lambda _: True,
) -> int:
    """Search the dumps for ``keys``, delete the matches that ``is_wanted``, and count them."""
    count, search = 0, search_for(keys)
    try:
        with (
            NetlinkSocket(uapi.NETLINK_NETFILTER) as reader,
            NetlinkSocket(uapi.NETLINK_NETFILTER) as writer,
        ):
            for dump in dumps:
                for message in reader.stream(GET_ENTRY, dump, search.select):
                    if is_wanted(entry := read_attributes(message[_ATTRIBUTES_AT:])):
                        with suppress(FileNotFoundError):  # The entry may have just expired.
                            body = identify(message[_FAMILY_AT], entry)
                            writer.request(DELETE_ENTRY, body, uapi.NLM_F_ACK, length=1024)
                            count += 1
    except OSError as err:
        log.debug("connection tracking entries not deleted", extra=kv(err=str(err)))
    return count
