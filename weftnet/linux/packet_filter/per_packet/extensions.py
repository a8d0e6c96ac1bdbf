"""This module decodes the matches and targets of iptables, ip6tables and ebtables. Sans-IO.

These extensions occur in legacy tables, and also inside nftables rules. The result is added to
the model of ``rules.py``. An extension that is not listed here makes its rule a per-packet rule
(see ``__init__.py``).

The flags of the udp match have the same values as XT_TCP_INV_*, and the flags of ebtables' ip6
match have the same values as EBT_IP_*.

Ref: Linux include/uapi/linux/netfilter/xt_*.h, netfilter_bridge/ebt_ip.h, ebt_ip6.h.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

from weftnet.linux import uapi
from weftnet.linux.packet_filter.per_packet.rules import UNTRACKED, Field, RuleBuilder, Verdict

#: Matches whose result is the same for all packets of a flow, or changes only slowly.
_PER_FLOW: Final = frozenset(
    """802_3 addrtype ah among arp cgroup cluster connlabel connlimit connmark dccp devgroup dscp
    esp eui64 helper hl icmp icmp6 ipcomp iprange ipv6header ipvs mac mark mark_m mh osf owner
    physdev policy realm rpfilter sctp set socket stp tcpmss time tos ttl
    vlan""".split()  # noqa: SIM905 - a list takes 37 lines
)
#: Matches that apply only to packets with an IPv6 extension header, even if the match is inverted.
#: The flow cache never forwards such packets.
_EXTENSION_HEADERS: Final = frozenset({"dst", "frag", "hbh", "rt", "srh"})
#: Matches that count packets, and keep the count where other rules can read it.
_ACCOUNTING: Final = frozenset({"nfacct", "quota", "recent"})
_LOGGING: Final = frozenset({"AUDIT", "LOG", "NFLOG", "TRACE", "log", "nflog"})
#: Targets that modify a packet. The flow cache either repeats their effect, or they need to see
#: only some packets of a flow.
_MODIFYING: Final = frozenset(
    """CHECKSUM CLASSIFY CONNMARK CONNSECMARK CT DNPT DSCP HL HMARK IDLETIMER LED MARK NOTRACK
    SECMARK SET SNPT TCPMSS TOS TTL""".split()  # noqa: SIM905
)
#: Targets that are like those in ``_MODIFYING``, but may also accept the packet.
_MODIFYING_LAST: Final = frozenset({"TPROXY", "arpreply", "dnat", "mark", "redirect", "snat"})

_CONNTRACK_FLAGS_AT: Final = 146
_CONNTRACK_NAT: Final = uapi.XT_CONNTRACK_STATE_SNAT | uapi.XT_CONNTRACK_STATE_DNAT
_MULTIPORT: Final = struct.Struct("=BB15H15BB")
_PORT_MAX: Final = 0xFFFF


def add_match(rule: RuleBuilder, name: str, revision: int, data: bytes) -> None:
    """Add a match to a rule.

    Raises:
        struct.error: the data is too short.
    """
    if decode := _DECODERS.get(name):
        decode(rule, revision, data)
    elif name in _PER_FLOW:
        rule.require_unknown()
    elif name in _EXTENSION_HEADERS:
        rule.exclude()
    elif name != "comment":
        if name in _ACCOUNTING:
            rule.need_all(name)
        rule.vary(name)


def add_target(rule: RuleBuilder, name: str) -> None:
    """Add a target to a rule, and finish the rule if the target has a verdict."""
    if name == "REJECT":
        rule.finish(Verdict.DROP)
    elif name in _LOGGING:
        rule.logs = name
    elif name in _MODIFYING:
        rule.modifies = True
    else:
        if name not in _MODIFYING_LAST:
            rule.need_all(name)
        rule.require_unknown()
        rule.finish(Verdict.ACCEPT)


def require_protocol(rule: RuleBuilder, protocol: int, *, inverted: bool) -> None:
    """Add a condition on the protocol in the IP header."""
    rule.require(Field.PROTOCOL, lambda value: (value[0] == protocol) != inverted)


def _require_port(rule: RuleBuilder, ranges: list[tuple[int, int]], *, inverted: bool) -> None:
    def holds(value: bytes) -> bool:
        port = int.from_bytes(value, "big")
        return any(low <= port <= high for low, high in ranges) != inverted

    if inverted or ranges != [(0, _PORT_MAX)]:
        rule.require(Field.DESTINATION_PORT, holds)


def _ports(rule: RuleBuilder, data: bytes, inversions: int) -> None:
    source_low, source_high, low, high = struct.unpack_from("=4H", data)
    if (source_low, source_high) != (0, _PORT_MAX) or inversions & uapi.XT_TCP_INV_SRCPT:
        rule.require_unknown()
    _require_port(rule, [(low, high)], inverted=bool(inversions & uapi.XT_TCP_INV_DSTPT))


def _tcp(rule: RuleBuilder, _: int, data: bytes) -> None:
    option, mask, flags, inversions = struct.unpack_from("=4B", data, 8)
    _ports(rule, data, inversions)
    rule.require(
        Field.TCP_FLAGS,
        lambda value: (value[0] & mask == flags) != bool(inversions & uapi.XT_TCP_INV_FLAGS),
    )
    if option:
        rule.vary("tcp option")


def _udp(rule: RuleBuilder, _: int, data: bytes) -> None:
    _ports(rule, data, *struct.unpack_from("=B", data, 8))


def _multiport(rule: RuleBuilder, revision: int, data: bytes) -> None:
    if revision != 1 or data[0] != uapi.XT_MULTIPORT_DESTINATION:
        rule.require_unknown()
        return
    _, count, *rest, inverted = _MULTIPORT.unpack_from(data)
    ports, opens_range = rest[:15], rest[15:]
    ranges = [(ports[at], ports[at + bool(opens_range[at])]) for at in range(count)]
    _require_port(rule, ranges, inverted=bool(inverted))


def _require_state(rule: RuleBuilder, states: int, *, inverted: bool) -> None:
    rule.require(
        Field.STATE, lambda value: bool(int.from_bytes(value, sys.byteorder) & states) != inverted
    )


def _state(rule: RuleBuilder, _: int, data: bytes) -> None:
    _require_state(rule, *struct.unpack_from("=I", data), inverted=False)


def _conntrack(rule: RuleBuilder, revision: int, data: bytes) -> None:
    layout = "=HHB" if revision == 1 else "=HHH"
    flags, inversions, states = struct.unpack_from(layout, data, _CONNTRACK_FLAGS_AT)
    if (
        flags & ~(uapi.XT_CONNTRACK_STATE | uapi.XT_CONNTRACK_STATE_ALIAS)
        or states & _CONNTRACK_NAT
    ):
        rule.require_unknown()
    if flags & uapi.XT_CONNTRACK_STATE and not states & _CONNTRACK_NAT:
        states |= UNTRACKED if states & uapi.XT_CONNTRACK_STATE_UNTRACKED else 0
        _require_state(rule, states, inverted=bool(inversions & uapi.XT_CONNTRACK_STATE))


def _packet_type(rule: RuleBuilder, _: int, data: bytes) -> None:
    # The pkttype match of ebtables has another layout, and is misread here. That does no harm,
    # because the model treats the packet type as unknown at the link layer anyway.
    kind, inverted = struct.unpack("=ii", data[:8].ljust(8, b"\0"))
    rule.require(Field.PACKET_TYPE, lambda value: (value[0] == kind) != bool(inverted))


def _bridged_ip(protocol_at: int, rule: RuleBuilder, _: int, data: bytes) -> None:
    protocol, given, inversions = struct.unpack_from("=3B", data, protocol_at)
    if given & uapi.EBT_IP_PROTO:
        require_protocol(rule, protocol, inverted=bool(inversions & uapi.EBT_IP_PROTO))
    if given & ~uapi.EBT_IP_PROTO:
        rule.require_unknown()


_DECODERS: Final[dict[str, Callable[[RuleBuilder, int, bytes], None]]] = {
    "conntrack": _conntrack,
    "ip": partial(_bridged_ip, 17),
    "ip6": partial(_bridged_ip, 65),
    "multiport": _multiport,
    "pkttype": _packet_type,
    "state": _state,
    "tcp": _tcp,
    "udp": _udp,
}
