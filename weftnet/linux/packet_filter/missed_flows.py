"""This module gives conntrack the connections whose beginning it has missed.

conntrack runs only while a rule needs it, so it may stop at a flush of the ruleset. When it runs
again, it takes the sender of a connection's next packet for the client. If that is the server, the
rules judge the wrong direction: they may pass a denied connection, or block an allowed one. The
sockets tell which end is the server. Where they cannot be seen, the port numbers suggest it.

Ref: Linux net/netfilter/nf_conntrack_proto_tcp.c, tcp_new().
"""

from __future__ import annotations

import socket
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket, attribute, read_attributes
from weftnet.linux.packet_filter.conntrack import (
    Endpoints,
    delete_reversed_flows,
    find_entry,
    flow_tuple,
    has_missed_start,
    identify,
    seems_to_serve,
)
from weftnet.linux.packet_filter.ctnetlink import DELETE_ENTRY, UPDATE_ENTRY
from weftnet.linux.packet_filter.nft_netlink import nested, number
from weftnet.linux.tcp_abort import list_sockets

_TCP, _UDP = socket.IPPROTO_TCP, socket.IPPROTO_UDP
#: The states of a socket that can still send or receive data. Connected UDP has the first.
_OPEN: Final = (uapi.TCP_ESTABLISHED, uapi.TCP_FIN_WAIT1, uapi.TCP_FIN_WAIT2, uapi.TCP_CLOSE_WAIT)
#: The state of a new TCP entry. It is liberal, since the connection's window scale is unknown.
_ESTABLISHED: Final = nested(
    uapi.CTA_PROTOINFO_TCP,
    number(uapi.CTA_PROTOINFO_TCP_STATE, uapi.TCP_CONNTRACK_ESTABLISHED, 1),
    *(
        attribute(kind, bytes([uapi.IP_CT_TCP_FLAG_BE_LIBERAL] * 2))  # flags and mask
        for kind in (uapi.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, uapi.CTA_PROTOINFO_TCP_FLAGS_REPLY)
    ),
)
#: The further attributes of a new entry, with conntrack's default timeouts.
_NEW_ENTRY: Final[dict[int, bytes]] = {
    _TCP: number(uapi.CTA_TIMEOUT, 5 * 24 * 3600) + nested(uapi.CTA_PROTOINFO, _ESTABLISHED),
    _UDP: number(uapi.CTA_TIMEOUT, 120),
}


def turn_reversed(addresses: Collection[bytes]) -> None:
    """Correct the entries of these packed addresses whose ports show that they begin at the server.

    A UDP entry is only deleted, since a program may really have sent first from a low port. Its
    next packet then decides. This call blocks, and may raise OSError.
    """
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for client in delete_reversed_flows(addresses):
            _track(kernel, _TCP, client)


def track_connections(diag: NetlinkSocket, addresses: Collection[bytes]) -> set[Endpoints]:
    """Give each connection of a container an entry that begins at the client.

    ``diag`` is a sock_diag socket in the container's namespace, and ``addresses`` are its packed
    addresses. Return the sockets that had no entry at all. This call blocks.

    Raises:
        OSError: the kernel refused.
    """
    untracked = set()
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for protocol in _NEW_ENTRY:
            sockets = []
            with suppress(FileNotFoundError):  # The kernel lacks tcp_diag or udp_diag.
                sockets = list(list_sockets(diag, protocol))
            listening = {port for state, (_, port, _, _) in sockets if state == uapi.TCP_LISTEN}
            for state, ends in sockets:
                own, port, peer, peer_port = ends
                if state in _OPEN and own in addresses and peer not in addresses:
                    is_server = port in listening or seems_to_serve(port, peer_port)
                    if not _track(kernel, protocol, _reverse(ends) if is_server else ends):
                        untracked.add(ends)
    return untracked


def _track(kernel: NetlinkSocket, protocol: int, client: Endpoints) -> bool:
    """Add or correct a connection's entry, and return whether there has been one."""
    family = Family.of(client[0]).af
    original = read_attributes(flow_tuple(uapi.CTA_TUPLE_ORIG, protocol, client))
    entry = find_entry(kernel, protocol, client) or find_entry(kernel, protocol, _reverse(client))
    if entry is not None:
        is_right = original.items() <= entry.items()
        if is_right or protocol == _UDP or not has_missed_start(entry):
            return True
        with suppress(FileNotFoundError):
            kernel.request(DELETE_ENTRY, identify(family, entry), uapi.NLM_F_ACK, length=1024)
    body = identify(family, original) + flow_tuple(uapi.CTA_TUPLE_REPLY, protocol, _reverse(client))
    flags = uapi.NLM_F_CREATE | uapi.NLM_F_EXCL | uapi.NLM_F_ACK
    try:
        kernel.request(UPDATE_ENTRY, body + _NEW_ENTRY[protocol], flags, length=1024)
    except FileExistsError:  # A packet has just made an entry.
        return _track(kernel, protocol, client)
    return entry is not None


def _reverse(ends: Endpoints) -> Endpoints:
    return ends[2], ends[3], ends[0], ends[1]
