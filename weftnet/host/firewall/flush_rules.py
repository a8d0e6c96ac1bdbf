"""Builds the tables that keep the overlay closed after ``nft flush ruleset``. Sans-IO.

A flush spares only the tables that a netlink socket owns. The node's main tables cannot be owned:
they must outlive the process, and an owned table with the flag "persist" is flushed like any other
once its owner has ended. Besides, nft 1.0.6 lists such an orphan in a form that does not load, and
cannot replace it. So two small tables stand behind the main ones, in each of two families:

- The *canary* has no owner, so a flush deletes it together with the main tables. It sets the top
  byte of each packet's mark just before the guard's chain, and clears that byte just after it.
- The *guard* has an owner. If a packet lacks the canary's mark, the main tables have not checked
  it. The guard then drops the packet, unless it belongs to traffic that was running before.

The bridge family has no conntrack, so its guard remembers which addresses have recently passed each
port. The guard of the inet family asks conntrack. A packet has to pass both.

Ref: docs/protocol/packet-filter.md#a-flush-of-the-ruleset; Linux net/netfilter/nf_tables_api.c,
nft_flush().
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Final

from weftnet.base.ip import Family
from weftnet.host.firewall.chain_flows import PORTS
from weftnet.host.firewall.ruleset import table_name
from weftnet.linux import uapi
from weftnet.linux.interface_names import HOST_PREFIX
from weftnet.linux.packet_filter import nft_netlink as nl
from weftnet.linux.packet_filter.nft_netlink import ACCEPT, DROP, Message, base_chain, rule, verdict
from weftnet.linux.packet_filter.revoked_flows import MARK as REVOKED_MARK

#: For each family, the name, hook and priority of the guard's base chains. They come after the
#: main tables' chains, but before IPVS takes packets from the input hook, and before source NAT.
HOOKS: Final = {
    "bridge": (
        ("prerouting", uapi.NF_BR_PRE_ROUTING, -230),
        ("postrouting", uapi.NF_BR_POST_ROUTING, 250),
    ),
    "inet": (("input", uapi.NF_INET_LOCAL_IN, 90), ("postrouting", uapi.NF_INET_POST_ROUTING, 90)),
}
#: The canary leaves a packet alone if another program uses the top byte of its mark.
_CANARY_MARK, _TOP_BYTE, _OTHER_BYTES = 0x77000000, 0xFF000000, 0x00FFFFFF
#: How long a port remembers a pair of addresses. The flow cache lets the bridge see a packet of
#: each flow twice a second.
_RECENT_S, _RECENT_MAX = 3, 65535
_IFNAME_LEN: Final = 16
#: EtherType → the family of its addresses, and the offsets of source and destination.
_ADDRESSES: Final = {
    uapi.ETH_P_IP: (Family.IPV4, 12, 16),
    uapi.ETH_P_IPV6: (Family.IPV6, 8, 24),
    uapi.ETH_P_ARP: (Family.IPV4, 14, 24),
}


def canary_name(bridge: str) -> str:
    """Return the name of the canary tables."""
    return f"{table_name(bridge)}-flush-canary"


def guard_name(bridge: str) -> str:
    """Return the name of the guard tables, which ends with a space.

    The kernel would refuse a whole saved ruleset that names an owned table. But nft does not quote
    the name when it lists the table. So a saved ruleset creates a table without the space, which
    nft owns, and which vanishes when nft exits.
    """
    return f"{table_name(bridge)}-flush-guard "


def canary(family: str) -> Iterator[Message]:
    """Yield the content of a canary table."""
    for name, hook, priority in HOOKS[family]:
        for chain, step, old, new in (
            (f"mark-{name}", -1, 0, _CANARY_MARK),
            (f"unmark-{name}", 1, _CANARY_MARK, 0),
        ):
            yield base_chain(chain, "filter", hook, priority + step)
            yield rule(chain, _top_byte(old), _set_top_byte(new))


def guard(family: str, bridge: str) -> Iterator[Message]:
    """Yield the content of a guard table."""
    for name, hook, priority in HOOKS[family]:
        yield base_chain(name, "filter", hook, priority)
    if family == "inet":
        yield from _guard_packets(bridge)
    else:
        yield from _guard_port("prerouting", uapi.NFT_META_IIFNAME)
        yield from _guard_port("postrouting", uapi.NFT_META_OIFNAME)


def _guard_packets(bridge: str) -> Iterator[Message]:
    # The kernel translates the packets of existing connections only while a NAT chain exists.
    yield base_chain("keep-nat", "nat", uapi.NF_INET_LOCAL_IN, 110)
    yield nl.chain("flushed")
    for name, _, _ in HOOKS["inet"]:
        yield rule(name, _top_byte(0), verdict(uapi.NFT_GOTO, "flushed"))
    into = _named(uapi.NFT_META_OIFNAME, bridge)
    is_revoked = nl.ct(uapi.NFT_CT_MARK) + nl.compare(_word(REVOKED_MARK))
    known = 2 << uapi.IP_CT_ESTABLISHED | 2 << uapi.IP_CT_RELATED
    yield rule("flushed", is_revoked, DROP)
    yield rule("flushed", _has_any(uapi.NFT_CT_STATE, known), ACCEPT)
    # A flow without replies, such as multicast, never becomes established.
    yield rule("flushed", into, _has_any(uapi.NFT_CT_STATUS, uapi.IPS_CONFIRMED), ACCEPT)
    yield rule("flushed", into, DROP)
    # Frames to link-local MAC addresses skip the bridge, and arrive on the container's port.
    for port in (bridge, f"{HOST_PREFIX}*"):
        yield rule("flushed", _named(uapi.NFT_META_IIFNAME, port), DROP)


def _guard_port(chain: str, port: int) -> Iterator[Message]:
    flushed = f"{chain}-flushed"
    yield nl.chain(flushed)
    for family in Family:
        kind, length = nl.ADDRESS_KEY[family]
        key_type = (nl.TYPE_IFNAME << nl.TYPE_BITS | kind) << nl.TYPE_BITS | kind
        key = key_type, _IFNAME_LEN + 2 * length
        yield nl.named_set(f"{chain}-{family.nft}", key, _RECENT_S, _RECENT_MAX)
    yield rule(chain, _named(port, PORTS, equal=False), ACCEPT)
    yield rule(chain, _top_byte(0), verdict(uapi.NFT_JUMP, flushed))
    for ethertype, (family, *offsets) in _ADDRESSES.items():
        recent, length = f"{chain}-{family.nft}", family.bits // 8
        registers = (uapi.NFT_REG32_00 + (_IFNAME_LEN + at) // 4 for at in (0, length))
        frame = (
            nl.meta(uapi.NFT_META_PROTOCOL) + nl.compare(ethertype.to_bytes(2)),
            nl.meta(port),
            *(
                nl.load(uapi.NFT_PAYLOAD_NETWORK_HEADER, offset, length, register)
                for offset, register in zip(offsets, registers, strict=True)
            ),
        )
        yield rule(chain, *frame, nl.update(recent), ACCEPT)
        yield rule(flushed, *frame, nl.lookup(recent), verdict(uapi.NFT_RETURN))
    yield rule(flushed, DROP)


def _word(value: int) -> bytes:
    return value.to_bytes(4, sys.byteorder)


def _top_byte(value: int) -> bytes:
    masked = nl.meta(uapi.NFT_META_MARK) + nl.bitwise(_word(_TOP_BYTE))
    return masked + nl.compare(_word(value))


def _set_top_byte(value: int) -> bytes:
    changed = nl.meta(uapi.NFT_META_MARK) + nl.bitwise(_word(_OTHER_BYTES), _word(value))
    return changed + nl.expression(
        "meta",
        nl.number(uapi.NFTA_META_KEY, uapi.NFT_META_MARK),
        nl.number(uapi.NFTA_META_SREG, uapi.NFT_REG_1),
    )


def _has_any(key: int, bits: int) -> bytes:
    return nl.ct(key) + nl.bitwise(_word(bits)) + nl.compare(_word(0), equal=False)


def _named(port: int, name: str, *, equal: bool = True) -> bytes:
    """Return the condition on an interface's name; a final ``*`` matches any rest."""
    text = name[:-1].encode() if name.endswith("*") else name.encode().ljust(_IFNAME_LEN, b"\0")
    return nl.meta(port) + nl.compare(text, equal=equal)
