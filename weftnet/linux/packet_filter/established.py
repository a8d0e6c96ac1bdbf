"""This module reads and adjusts the conntrack entries of flows that the flow cache forwards.

The flow cache (docs/design/flow-cache.md) bypasses the packet filter, so conntrack sees only some
packets of such a flow. A TCP entry tracks the window, and would classify the packets after a gap as
INVALID. So this module makes the entry *liberal* (IP_CT_TCP_FLAG_BE_LIBERAL), which means that it
accepts packets outside of the window. The kernel's own flowtables do the same.

A liberal entry no longer follows the sequence numbers, so two of its flags become stale, and this
module clears them. IP_CT_TCP_FLAG_MAXACK_SET would make a later RST invalid.
IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED would shorten the entry's timeout.

A *key* identifies one direction of a flow. It holds both addresses in 16 bytes each (IPv4 as
::ffff:a.b.c.d), both ports, the EtherType, and the IP protocol in two bytes, all in network order.

Ref: Linux net/netfilter/nf_conntrack_proto_tcp.c, nfnetlink_conntrack.h.
"""

from __future__ import annotations

import enum
import socket
import struct
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.netlink import HEADER, NetlinkSocket, attribute, read_attributes
from weftnet.linux.packet_filter.ctnetlink import ADDRESS_ATTRIBUTES, GET_ENTRY, UPDATE_ENTRY
from weftnet.linux.settings import sysctl

_KEY: Final = struct.Struct("!16s16s2s2sHxc")
_MAPPED: Final = bytes(10) + b"\xff\xff"
_FAMILIES: Final = {each.ethertype: each for each in Family}
_NFGENMSG_LEN: Final = 4
#: If an entry has a helper, counters or sequence number adjustments, conntrack has to see every
#: packet of the flow.
_PER_PACKET: Final = frozenset(
    {uapi.CTA_HELP, uapi.CTA_COUNTERS_ORIG, uapi.CTA_SEQ_ADJ_ORIG, uapi.CTA_SEQ_ADJ_REPLY}
)
_SETTINGS: Final = Path("/proc/sys/net/netfilter")
_CHANGED_FLAGS: Final = (
    uapi.IP_CT_TCP_FLAG_BE_LIBERAL
    | uapi.IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED
    | uapi.IP_CT_TCP_FLAG_MAXACK_SET
)


class TcpState(enum.IntEnum):
    """The TCP states of conntrack that depend on sequence numbers."""

    ESTABLISHED = uapi.TCP_CONNTRACK_ESTABLISHED
    CLOSE = uapi.TCP_CONNTRACK_CLOSE


def is_tcp(key: bytes) -> bool:
    """Return whether a key belongs to a TCP flow."""
    return key[-1] == socket.IPPROTO_TCP


def family_of(key: bytes) -> Family:
    """Return the family of a flow."""
    return _FAMILIES[_KEY.unpack(key)[4]]


def ports_of(key: bytes) -> tuple[bytes, ...]:
    """Return the source port and the destination port of a flow, in network order."""
    return _KEY.unpack(key)[2:4]


class Entry(msgspec.Struct, frozen=True):
    """A conntrack entry: the keys of both directions before NAT, and the remaining timeout.

    ``flags`` holds one byte of conntrack's TCP flags for each direction. A UDP flow has no flags,
    and its ``state`` is ESTABLISHED.
    """

    original: bytes
    reply: bytes
    timeout_s: int
    state: int
    flags: bytes

    @property
    def is_liberal(self) -> bool:
        """True if the entry accepts packets outside of its window."""
        return all(each & uapi.IP_CT_TCP_FLAG_BE_LIBERAL for each in self.flags)


class EstablishedFlows(NetlinkSocket):
    """A socket that reads and changes single conntrack entries.

    Raises:
        OSError: the kernel refused the request of a method. ENOENT means that the entry is missing.
    """

    def __init__(self) -> None:
        super().__init__(uapi.NETLINK_NETFILTER)

    def find(self, key: bytes) -> Entry | None:
        """Return the entry for a key of either direction, or None if the flow cannot be cached."""
        response = self.request(GET_ENTRY, _select(key))
        found = read_attributes(response[HEADER.size + _NFGENMSG_LEN :])
        status = _number(found[uapi.CTA_STATUS]) & (uapi.IPS_SEEN_REPLY | uapi.IPS_FIXED_TIMEOUT)
        if status != uapi.IPS_SEEN_REPLY or not _PER_PACKET.isdisjoint(found):
            return None
        tcp = read_attributes(
            read_attributes(found.get(uapi.CTA_PROTOINFO, b"")).get(uapi.CTA_PROTOINFO_TCP, b"")
        )
        return Entry(
            _key(found[uapi.CTA_TUPLE_ORIG]),
            _key(found[uapi.CTA_TUPLE_REPLY]),
            _number(found.get(uapi.CTA_TIMEOUT, b"")),
            _number(tcp.get(uapi.CTA_PROTOINFO_TCP_STATE, b""))
            if is_tcp(key)
            else TcpState.ESTABLISHED,
            b"".join(
                tcp.get(each, b"")[:1]
                for each in (
                    uapi.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL,
                    uapi.CTA_PROTOINFO_TCP_FLAGS_REPLY,
                )
            ),
        )

    def loosen(self, entry: Entry, wanted: Entry) -> None:
        """Make a TCP entry liberal, and give it the state and the timeout of ``wanted``.

        Only the fields that differ from ``entry`` are written, because a packet may have changed
        the other fields meanwhile.
        """
        is_loose = all(
            each & _CHANGED_FLAGS == uapi.IP_CT_TCP_FLAG_BE_LIBERAL for each in entry.flags
        )
        if is_loose and wanted == entry:
            return
        flags = bytes((uapi.IP_CT_TCP_FLAG_BE_LIBERAL, _CHANGED_FLAGS))
        tcp = attribute(uapi.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, flags)
        tcp += attribute(uapi.CTA_PROTOINFO_TCP_FLAGS_REPLY, flags)
        if wanted.state != entry.state:
            tcp += attribute(uapi.CTA_PROTOINFO_TCP_STATE, bytes((wanted.state,)))
        body = _select(entry.original)
        body += attribute(
            uapi.CTA_PROTOINFO | uapi.NLA_F_NESTED,
            attribute(uapi.CTA_PROTOINFO_TCP | uapi.NLA_F_NESTED, tcp),
        )
        if wanted.timeout_s != entry.timeout_s:
            body += attribute(uapi.CTA_TIMEOUT, wanted.timeout_s.to_bytes(4, "big"))
        self.request(UPDATE_ENTRY, body, uapi.NLM_F_ACK)


def tcp_timeout_s(name: str) -> int:
    """Return the conntrack timeout of a TCP state, such as "established", in seconds."""
    return int(sysctl.read(_SETTINGS / f"nf_conntrack_tcp_timeout_{name}") or 0)


def is_accounting() -> bool:
    """Return whether conntrack counts the packets of new flows."""
    return sysctl.read(_SETTINGS / "nf_conntrack_acct") == "1"


def _number(value: bytes) -> int:
    return int.from_bytes(value, "big")


def _select(key: bytes) -> bytes:
    """Return the beginning of a request for the entry with this key."""
    *ends, source_port, port, ethertype, protocol = _KEY.unpack(key)
    family = _FAMILIES[ethertype]
    packed = (each[-family.bits // 8 :] for each in ends)
    addresses = b"".join(map(attribute, ADDRESS_ATTRIBUTES[family], packed, strict=False))
    transport = attribute(uapi.CTA_PROTO_NUM, protocol)
    transport += attribute(uapi.CTA_PROTO_SRC_PORT, source_port)
    transport += attribute(uapi.CTA_PROTO_DST_PORT, port)
    parts = attribute(uapi.CTA_TUPLE_IP | uapi.NLA_F_NESTED, addresses)
    parts += attribute(uapi.CTA_TUPLE_PROTO | uapi.NLA_F_NESTED, transport)
    return bytes((family.af, 0, 0, 0)) + attribute(uapi.CTA_TUPLE_ORIG | uapi.NLA_F_NESTED, parts)


def _key(encoded: bytes) -> bytes:
    parts = read_attributes(encoded)
    addresses, transport = (
        read_attributes(parts[each]) for each in (uapi.CTA_TUPLE_IP, uapi.CTA_TUPLE_PROTO)
    )
    family = Family.of(next(iter(addresses.values())))
    ends = ((_MAPPED + addresses[each])[-16:] for each in ADDRESS_ATTRIBUTES[family])
    ports = transport[uapi.CTA_PROTO_SRC_PORT], transport[uapi.CTA_PROTO_DST_PORT]
    return _KEY.pack(*ends, *ports, family.ethertype, transport[uapi.CTA_PROTO_NUM])
