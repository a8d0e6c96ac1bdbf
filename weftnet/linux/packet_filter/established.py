"""The conntrack entries of established flows of which conntrack sees only some packets.

A TCP entry tracks the window, and calls packets outside of it INVALID. So it is made liberal, as
the kernel's own flow tables do. Such an entry stops following the sequence numbers, and two of its
flags go stale: one makes a later RST invalid, the other shortens the timeout to that for
unacknowledged data. Both are cleared.

A key has both addresses in 16 bytes each (IPv4 as ::ffff:a.b.c.d), both ports, the EtherType, and
the protocol in two bytes, in network order.

Source of truth: Linux net/netfilter/nf_conntrack_proto_tcp.c, nfnetlink_conntrack.h.
"""

from __future__ import annotations

import enum
import socket
import struct
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.ip import Family
from weftnet.linux.netlink import ACK, HEADER, NETFILTER, NetlinkSocket, attribute, read_attributes
from weftnet.linux.rtnetlink import GETFLOW
from weftnet.linux.settings import sysctl

_UPDATE: Final = GETFLOW - 1
_KEY: Final = struct.Struct("!16s16s2s2sHxc")
_MAPPED: Final = bytes(10) + b"\xff\xff"
_FAMILIES: Final = {each.ethertype: each for each in Family}
_NFGENMSG_LEN: Final = 4
_NESTED: Final = 0x8000
#: Attributes of an entry, of a tuple, of its transport part, and of TCP's state.
_ORIGINAL, _REPLY, _STATUS, _PROTOINFO, _TIMEOUT = 1, 2, 3, 4, 7
_ADDRESSES, _TRANSPORT = 1, 2
_ENDS: Final = {Family.IPV4: (1, 2), Family.IPV6: (3, 4)}
_PROTOCOL, _SOURCE_PORT, _DESTINATION_PORT = 1, 2, 3
_TCP, _STATE, _FLAGS_ORIGINAL, _FLAGS_REPLY = 1, 1, 4, 5
#: CTA_HELP, counters, and adjustments of sequence numbers: the kernel has to see each packet.
_PER_PACKET: Final = frozenset({5, 9, 15, 16})
_SEEN_REPLY, _FIXED_TIMEOUT = 0x2, 0x400
_LIBERAL, _UNACKNOWLEDGED, _MAXACK_SET = 0x08, 0x10, 0x20
_SETTINGS: Final = Path("/proc/sys/net/netfilter")
_CHANGED_FLAGS: Final = _LIBERAL | _UNACKNOWLEDGED | _MAXACK_SET


class TcpState(enum.IntEnum):
    """Those of conntrack's states that depend on sequence numbers."""

    ESTABLISHED = 3
    CLOSE = 8


def is_tcp(key: bytes) -> bool:
    """Return whether a flow is one of TCP."""
    return key[-1] == socket.IPPROTO_TCP


def family_of(key: bytes) -> Family:
    """Return the family of a flow."""
    return _FAMILIES[_KEY.unpack(key)[4]]


def ports_of(key: bytes) -> tuple[bytes, ...]:
    """Return the source port and the destination port of a flow, in network order."""
    return _KEY.unpack(key)[2:4]


class Entry(msgspec.Struct, frozen=True):
    """A flow: the keys of both directions before NAT, and its remaining time.

    ``flags`` are TCP's, of each direction. A flow of UDP has none, and counts as established.
    """

    original: bytes
    reply: bytes
    timeout_s: int
    state: int
    flags: bytes

    @property
    def is_liberal(self) -> bool:
        """True if the entry accepts packets outside of its window."""
        return all(each & _LIBERAL for each in self.flags)


class EstablishedFlows(NetlinkSocket):
    """A socket for single entries of conntrack.

    Raises:
        OSError: from each method if the kernel refuses; with ENOENT if there is no such entry.
    """

    def __init__(self) -> None:
        super().__init__(NETFILTER)

    def find(self, key: bytes) -> Entry | None:
        """Return the entry for either direction's key; None if its flow must not be cached."""
        response = self.request(GETFLOW, _select(key))
        found = read_attributes(response[HEADER.size + _NFGENMSG_LEN :])
        status = _number(found[_STATUS]) & (_SEEN_REPLY | _FIXED_TIMEOUT)
        if status != _SEEN_REPLY or not _PER_PACKET.isdisjoint(found):
            return None
        tcp = read_attributes(read_attributes(found.get(_PROTOINFO, b"")).get(_TCP, b""))
        return Entry(
            _key(found[_ORIGINAL]),
            _key(found[_REPLY]),
            _number(found.get(_TIMEOUT, b"")),
            _number(tcp.get(_STATE, b"")) if is_tcp(key) else TcpState.ESTABLISHED,
            b"".join(tcp.get(each, b"")[:1] for each in (_FLAGS_ORIGINAL, _FLAGS_REPLY)),
        )

    def loosen(self, entry: Entry, wanted: Entry) -> None:
        """Let a TCP entry accept packets after a gap, with the state and timeout of ``wanted``.

        Only what differs is written, since a packet may have changed the rest meanwhile.
        """
        if wanted == entry and all(each & _CHANGED_FLAGS == _LIBERAL for each in entry.flags):
            return
        flags = bytes((_LIBERAL, _CHANGED_FLAGS))
        tcp = attribute(_FLAGS_ORIGINAL, flags) + attribute(_FLAGS_REPLY, flags)
        if wanted.state != entry.state:
            tcp += attribute(_STATE, bytes((wanted.state,)))
        body = _select(entry.original)
        body += attribute(_PROTOINFO | _NESTED, attribute(_TCP | _NESTED, tcp))
        if wanted.timeout_s != entry.timeout_s:
            body += attribute(_TIMEOUT, wanted.timeout_s.to_bytes(4, "big"))
        self.request(_UPDATE, body, ACK)


def tcp_timeout_s(name: str) -> int:
    """Return one of the host's timeouts, such as "established"."""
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
    addresses = b"".join(map(attribute, _ENDS[family], packed))
    transport = attribute(_PROTOCOL, protocol)
    transport += attribute(_SOURCE_PORT, source_port) + attribute(_DESTINATION_PORT, port)
    parts = attribute(_ADDRESSES | _NESTED, addresses) + attribute(_TRANSPORT | _NESTED, transport)
    return bytes((family.af, 0, 0, 0)) + attribute(_ORIGINAL | _NESTED, parts)


def _key(encoded: bytes) -> bytes:
    parts = read_attributes(encoded)
    addresses, transport = (read_attributes(parts[each]) for each in (_ADDRESSES, _TRANSPORT))
    family = Family.of(next(iter(addresses.values())))
    ends = ((_MAPPED + addresses[each])[-16:] for each in _ENDS[family])
    ports = transport[_SOURCE_PORT], transport[_DESTINATION_PORT]
    return _KEY.pack(*ends, *ports, family.ethertype, transport[_PROTOCOL])
