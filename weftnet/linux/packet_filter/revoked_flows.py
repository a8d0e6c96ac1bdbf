"""This module ends established flows: it gives them a conntrack mark that the node's rules reject.

Such a flow is *revoked*. Network policy revokes the flows that it no longer allows.

Deleting a conntrack entry would not end a connection. If the server sent the next packet, conntrack
would track it as a new connection in the opposite direction, which the policy may allow. So the
entry stays, and gets the mark. The mark is a whole 32-bit value and not a single bit, because every
bit is already used by some other program.

Even rejected packets renew an entry. For a protocol without a handshake, such as UDP, a flow in
the opposite direction between the same ports could then never begin. So such entries also get a
fixed timeout, which packets do not renew.

The conntrack table may have millions of entries. C code selects the entries with the given
addresses. It also skips the entries that differ from an allowed flow only in the client's port. A
message begins with the two tuples, so their fields have fixed offsets in each family::

    0         20                                            20 + length
    | headers | length | 8 | source | 4 | destination | ... | the reply's tuple, likewise | ...

Ref: Linux net/netfilter/nf_conntrack_netlink.c, ctnetlink_fill_info().
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Callable, Collection, Iterator
from itertools import chain
from typing import Final

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket, attribute, read_attributes
from weftnet.linux.packet_filter.conntrack import Endpoints, dumps_for, identify, search_for
from weftnet.linux.packet_filter.ctnetlink import GET_ENTRY, UPDATE_ENTRY

#: "weft" in ASCII.
MARK: Final = 0x77656674
#: How long a revoked flow without a handshake is blocked. This is conntrack's UDP stream timeout.
BLOCKED_S: Final = 120

_FAMILY_AT, _HEAD_LEN = 16, 20
_WITH_HANDSHAKE: Final = (socket.IPPROTO_TCP, socket.IPPROTO_SCTP)
_MARKED: Final = attribute(uapi.CTA_MARK, MARK.to_bytes(4, "big"))
#: For each family, three layouts that read parts of a tuple. The first reads the tuple's length and
#: source address. The second reads source address, protocol and source port. The third begins after
#: the tuple's attribute header, and reads both addresses and both ports.
_FIELDS: Final[dict[int, tuple[struct.Struct, ...]]] = {
    family.af: tuple(
        map(struct.Struct, (f"=H10x{n}s", f"!12x{n}s{n + 12}xB7xH", f"!8x{n}s4x{n}s16xH6xH"))
    )
    for family in Family
    for n in [family.bits // 8]
}

#: A function that returns True to revoke a flow, False to restore it, or None to leave it alone.
#: Its arguments are the packed addresses of client and server, the IP protocol, and the server's
#: port if the protocol has ports. The values are those that filter rules see: after DNAT, and
#: before SNAT.
Judge = Callable[[bytes, bytes, int, int], bool | None]


class Changes(msgspec.Struct):
    """The numbers of flows that got the mark, and that lost it."""

    revoked: int = 0
    restored: int = 0


def mark_flows(
    addresses: Collection[bytes],
    judge: Judge,
    on_tcp_revoked: Callable[[Endpoints], None],
    checkpoint: Callable[[], None],
) -> Changes:
    """Set or clear the mark of each flow from or to these addresses, as ``judge`` decides.

    ``on_tcp_revoked`` is called for each of the two sockets of a newly revoked TCP connection.
    ``checkpoint`` is called every few hundred flows, and can abort the call by raising an
    exception. This call blocks.

    Raises:
        NetlinkError: the kernel refused.
    """
    changes, search = Changes(), search_for(addresses, MARK)

    def select(datagram: bytes) -> Iterator[bytes]:
        checkpoint()
        return search.select(datagram)

    try:
        with (
            NetlinkSocket(uapi.NETLINK_NETFILTER) as reader,
            NetlinkSocket(uapi.NETLINK_NETFILTER) as writer,
        ):
            dumps = (reader.stream(GET_ENTRY, each, select) for each in dumps_for(addresses))
            for message in chain.from_iterable(dumps):
                start, sender, ends = _FIELDS[family := message[_FAMILY_AT]]
                length, client = start.unpack_from(message, _HEAD_LEN)
                server, protocol, port = sender.unpack_from(message, _HEAD_LEN + length)
                revoke = judge(client, server, protocol, port)
                if revoke is None or not (revoke or _MARKED in message):
                    search.ignore()
                    continue
                entry = read_attributes(message[_HEAD_LEN:])
                if not _update(writer, family, entry, protocol, revoke=revoke):
                    continue
                changes.revoked += revoke
                changes.restored += not revoke
                if revoke and protocol == socket.IPPROTO_TCP:
                    for direction in (uapi.CTA_TUPLE_ORIG, uapi.CTA_TUPLE_REPLY):
                        own, peer, own_port, peer_port = ends.unpack_from(entry[direction])
                        on_tcp_revoked((own, own_port, peer, peer_port))
    except OSError as err:
        reason = err.strerror or str(err)
        raise NetlinkError("configure", "connection tracking", reason, err.errno or 0) from err
    return changes


def _update(
    kernel: NetlinkSocket, family: int, entry: dict[int, bytes], protocol: int, *, revoke: bool
) -> bool:
    """Set or clear the mark of an entry, and return whether the entry has changed."""
    status = int.from_bytes(entry[uapi.CTA_STATUS], "big")
    is_marked = int.from_bytes(entry.get(uapi.CTA_MARK, b""), "big") == MARK
    # Skip a connection that a conntrack helper expected. The rules accept it as "related", whatever
    # its port.
    if status & uapi.IPS_EXPECTED or revoke == is_marked:
        return False
    numbers = {uapi.CTA_MARK: MARK if revoke else 0}
    # A flow that was revoked before already has a fixed timeout, which the kernel refuses
    # to change.
    if revoke and protocol not in _WITH_HANDSHAKE and not status & uapi.IPS_FIXED_TIMEOUT:
        # Set SEEN_REPLY and ASSURED too. A packet may have set them since the dump, and the kernel
        # refuses to clear them.
        numbers |= {
            uapi.CTA_TIMEOUT: BLOCKED_S,
            uapi.CTA_STATUS: status
            | uapi.IPS_FIXED_TIMEOUT
            | uapi.IPS_SEEN_REPLY
            | uapi.IPS_ASSURED,
        }
    body = identify(family, entry)
    body += b"".join(attribute(kind, each.to_bytes(4, "big")) for kind, each in numbers.items())
    try:
        kernel.request(UPDATE_ENTRY, body, uapi.NLM_F_ACK, length=1024)
    except OSError as err:
        # These errors mean that the entry has expired, or is being deleted.
        if err.errno not in (errno.ENOENT, errno.EBUSY):
            raise
        return False
    return True
