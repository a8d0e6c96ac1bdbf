"""This module builds nftables transactions as netlink messages, for what ``nft`` cannot express.

That is a table with the flag "owner" (since Linux 5.12), which no other program can change, and
which the kernel deletes when the owner's socket is closed. It is also a rule with an iptables
target, and one that rewrites a UDP port, whose checksum update differs between versions of nft.
Netlink also serves where ``nft`` would be started for each container, as for set elements.

Ref: Linux include/uapi/linux/netfilter/nf_tables.h, nfnetlink.h.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator, Mapping
from itertools import batched
from typing import Final

from weftnet.base.ip import Family
from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket, attribute
from weftnet.linux.packet_filter.nft_events import FAMILIES

#: The ``NFT_MSG_*`` type, flags and attributes of a message. The attributes omit the table's name,
#: which :func:`change_tables` inserts into each message.
Message = tuple[int, int, bytes]

#: Data types of set keys. The kernel only stores these numbers; ``nft`` needs them to print a set.
#: Ref: include/datatype.h of the nftables program.
TYPE_INTEGER, TYPE_IPADDR, TYPE_IP6ADDR, TYPE_ETHERTYPE, TYPE_INET_SERVICE = 4, 7, 8, 10, 13
TYPE_IFNAME: Final = 41
#: The data type of a concatenated key is one number that packs the types of all its fields. Each
#: field's type takes this number of bits.
TYPE_BITS: Final = 6
#: The data type and the length of a set key that is an address.
ADDRESS_KEY: Final = {Family.IPV4: (TYPE_IPADDR, 4), Family.IPV6: (TYPE_IP6ADDR, 16)}
#: The two ends of a packet, in the order of the IP, TCP and UDP headers.
SOURCE, DESTINATION = 0, 1
#: Maximum number of elements in one message, since an attribute holds at most 64 KiB.
_ELEMENTS_MAX: Final = 512
#: nfgenmsg: family, version, resource.
_GENERIC: Final = struct.Struct("!BxH")
#: The messages that add a table unless it exists, that delete it, and that add it with an owner.
CREATE: Final[Message] = uapi.NFT_MSG_NEWTABLE, uapi.NLM_F_CREATE, b""
DELETE: Final[Message] = uapi.NFT_MSG_DELTABLE, 0, b""
OWN: Final[Message] = (
    uapi.NFT_MSG_NEWTABLE,
    uapi.NLM_F_CREATE | uapi.NLM_F_EXCL,
    attribute(uapi.NFTA_TABLE_FLAGS, uapi.NFT_TABLE_F_OWNER.to_bytes(4)),
)


def owned_table(
    table: str, messages: Iterable[Message], family: Family = Family.IPV4
) -> NetlinkSocket:
    """Add a table to this thread's namespace. The table exists until the returned socket closes.

    Raises:
        OSError: the kernel refused, or the table exists.
    """
    kernel = NetlinkSocket(uapi.NETLINK_NETFILTER)
    try:
        change_tables(kernel, table, {family.nft: [OWN, *messages]})
    except BaseException:
        kernel.close()
        raise
    return kernel


def change_tables(
    kernel: NetlinkSocket, table: str, messages: Mapping[str, Iterable[Message]]
) -> None:
    """Change the tables of one name in one transaction. ``messages`` has nft's families as keys.

    Raises:
        OSError: the kernel refused; nothing has changed.
    """
    name, subsystem = attribute(uapi.NFTA_TABLE_NAME, table), uapi.NFNL_SUBSYS_NFTABLES
    batch = _GENERIC.pack(socket.AF_UNSPEC, subsystem)
    requests = [
        (subsystem << 8 | kind, flags, _GENERIC.pack(FAMILIES[family], 0) + name + body)
        for family, each in messages.items()
        for kind, flags, body in each
    ]
    # Request an acknowledgement only for the last message. The kernel reports errors anyway, and
    # hundreds of acknowledgements would overflow the socket.
    requests[-1:] = [(kind, flags | uapi.NLM_F_ACK, body) for kind, flags, body in requests[-1:]]
    kernel.transact(
        [(uapi.NFNL_MSG_BATCH_BEGIN, 0, batch), *requests, (uapi.NFNL_MSG_BATCH_END, 0, batch)]
    )


def chain(name: str) -> Message:
    """Return the message that adds a chain without a hook."""
    return uapi.NFT_MSG_NEWCHAIN, uapi.NLM_F_CREATE, attribute(uapi.NFTA_CHAIN_NAME, name)


def base_chain(name: str, kind: str, hook: int, priority: int) -> Message:
    """Return the message that adds a chain of the type "filter" or "nat" to a hook."""
    where = nested(
        uapi.NFTA_CHAIN_HOOK,
        number(uapi.NFTA_HOOK_HOOKNUM, hook),
        number(uapi.NFTA_HOOK_PRIORITY, priority),
    )
    return (
        uapi.NFT_MSG_NEWCHAIN,
        uapi.NLM_F_CREATE,
        attribute(uapi.NFTA_CHAIN_NAME, name) + where + attribute(uapi.NFTA_CHAIN_TYPE, kind),
    )


def rule(chain_name: str, *expressions: bytes) -> Message:
    """Return the message that appends a rule to a chain."""
    body = attribute(uapi.NFTA_RULE_CHAIN, chain_name)
    body += nested(uapi.NFTA_RULE_EXPRESSIONS, *expressions)
    return uapi.NFT_MSG_NEWRULE, uapi.NLM_F_CREATE | uapi.NLM_F_APPEND, body


def named_set(name: str, key: tuple[int, int], timeout_s: int = 0, size: int = 0) -> Message:
    """Return the message that adds a set. With a timeout, rules add up to ``size`` elements."""
    body = (
        attribute(uapi.NFTA_SET_NAME, name)
        + number(uapi.NFTA_SET_KEY_TYPE, key[0])
        + number(uapi.NFTA_SET_KEY_LEN, key[1])
        + number(uapi.NFTA_SET_ID, 0)
    )
    if timeout_s:
        is_dynamic = number(uapi.NFTA_SET_FLAGS, uapi.NFT_SET_TIMEOUT | uapi.NFT_SET_EVAL)
        body += (
            is_dynamic
            + number(uapi.NFTA_SET_TIMEOUT, timeout_s * 1000, 8)
            + nested(uapi.NFTA_SET_DESC, number(uapi.NFTA_SET_DESC_SIZE, size))
        )
    return uapi.NFT_MSG_NEWSET, uapi.NLM_F_CREATE, body


def set_elements(name: str, elements: Iterable[bytes], *, add: bool = True) -> Iterator[Message]:
    """Yield the messages that add results of :func:`element` to a set, or delete them from it."""
    kind, flags = (
        (uapi.NFT_MSG_NEWSETELEM, uapi.NLM_F_CREATE) if add else (uapi.NFT_MSG_DELSETELEM, 0)
    )
    for some in batched(elements, _ELEMENTS_MAX, strict=False):
        listed = nested(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, *some)
        yield kind, flags, attribute(uapi.NFTA_SET_ELEM_LIST_SET, name) + listed


def flush_set(name: str) -> Message:
    """Return the message that deletes all elements of a set."""
    return uapi.NFT_MSG_DELSETELEM, 0, attribute(uapi.NFTA_SET_ELEM_LIST_SET, name)


def element(key: bytes, *attributes: bytes) -> bytes:
    """Return the attribute for one element of a set."""
    return nested(uapi.NFTA_LIST_ELEM, data(uapi.NFTA_SET_ELEM_KEY, key), *attributes)


def meta(key: int) -> bytes:
    """Return the expression that loads a property of the packet into register 1."""
    return expression(
        "meta", number(uapi.NFTA_META_DREG, uapi.NFT_REG_1), number(uapi.NFTA_META_KEY, key)
    )


def ct(key: int, *more: bytes) -> bytes:
    """Return the expression that loads a field of the packet's conntrack entry into register 1."""
    return expression(
        "ct", number(uapi.NFTA_CT_DREG, uapi.NFT_REG_1), number(uapi.NFTA_CT_KEY, key), *more
    )


def bitwise(mask: bytes, xor: bytes = b"") -> bytes:
    """Return the expression that masks register 1, and then flips the bits of ``xor``."""
    return expression(
        "bitwise",
        number(uapi.NFTA_BITWISE_SREG, uapi.NFT_REG_1),
        number(uapi.NFTA_BITWISE_DREG, uapi.NFT_REG_1),
        number(uapi.NFTA_BITWISE_LEN, len(mask)),
        data(uapi.NFTA_BITWISE_MASK, mask),
        data(uapi.NFTA_BITWISE_XOR, xor or bytes(len(mask))),
    )


def update(name: str, state: bytes = b"") -> bytes:
    """Return the expression that adds register 1 to a set, or renews its timeout there."""
    return expression(
        "dynset",
        attribute(uapi.NFTA_DYNSET_SET_NAME, name),
        number(uapi.NFTA_DYNSET_OP, uapi.NFT_DYNSET_OP_UPDATE),
        number(uapi.NFTA_DYNSET_SREG_KEY, uapi.NFT_REG_1),
        state,
    )


def lookup(set_name: str, *, inverted: bool = False) -> bytes:
    """Return the expression that looks register 1 up in a set."""
    return expression(
        "lookup",
        attribute(uapi.NFTA_LOOKUP_SET, set_name),
        number(uapi.NFTA_LOOKUP_SREG, uapi.NFT_REG_1),
        number(uapi.NFTA_LOOKUP_FLAGS, uapi.NFT_LOOKUP_F_INV if inverted else 0),
    )


def verdict(code: int, chain_name: str = "") -> bytes:
    """Return the expression that drops or accepts a packet, or goes to a chain."""
    target = attribute(uapi.NFTA_VERDICT_CHAIN, chain_name) if chain_name else b""
    value = nested(uapi.NFTA_DATA_VERDICT, number(uapi.NFTA_VERDICT_CODE, code), target)
    return expression(
        "immediate",
        number(uapi.NFTA_IMMEDIATE_DREG, uapi.NFT_REG_VERDICT),
        nested(uapi.NFTA_IMMEDIATE_DATA, value),
    )


def load(header: int, offset: int, length: int, register: int = uapi.NFT_REG_1) -> bytes:
    """Return the expression that loads a field of the packet into a register."""
    field = (
        number(uapi.NFTA_PAYLOAD_BASE, header),
        number(uapi.NFTA_PAYLOAD_OFFSET, offset),
        number(uapi.NFTA_PAYLOAD_LEN, length),
    )
    return expression("payload", number(uapi.NFTA_PAYLOAD_DREG, register), *field)


def compare(value: bytes, *, equal: bool = True) -> bytes:
    """Return the expression that compares register 1 with ``value``."""
    return expression(
        "cmp",
        number(uapi.NFTA_CMP_SREG, uapi.NFT_REG_1),
        number(uapi.NFTA_CMP_OP, uapi.NFT_CMP_EQ if equal else uapi.NFT_CMP_NEQ),
        data(uapi.NFTA_CMP_DATA, value),
    )


def transport(offset: int, length: int, register: int = uapi.NFT_REG_1) -> bytes:
    """Return the expression that loads bytes from the start of the transport header on."""
    return load(uapi.NFT_PAYLOAD_TRANSPORT_HEADER, offset, length, register)


def match(offset: int, value: bytes, *, equal: bool = True) -> bytes:
    """Return the condition that the transport header has ``value`` at ``offset``."""
    return transport(offset, len(value)) + compare(value, equal=equal)


def address_offset(family: Family, end: int) -> int:
    """Return the offset of an address in the IP header, which ends with the two addresses."""
    return family.header_len - (2 - end) * family.bits // 8


def address(family: Family, end: int) -> bytes:
    """Return the expression that loads the source or destination address into register 1."""
    return load(uapi.NFT_PAYLOAD_NETWORK_HEADER, address_offset(family, end), family.bits // 8)


def original_destination(family: Family) -> bytes:
    """Return the expression that loads a flow's destination before DNAT into register 1."""
    key = uapi.NFT_CT_DST_IP if family is Family.IPV4 else uapi.NFT_CT_DST_IP6
    return ct(key, number(uapi.NFTA_CT_DIRECTION, uapi.IP_CT_DIR_ORIGINAL, 1))


def protocol_is(protocol: int) -> bytes:
    """Return the condition on the transport protocol."""
    return meta(uapi.NFT_META_L4PROTO) + compare(bytes([protocol]))


def port_is(protocol: int, end: int, port: int) -> bytes:
    """Return the conditions on the protocol, and on the source or destination port."""
    return protocol_is(protocol) + match(2 * end, port.to_bytes(2))


def expression(name: str, *attributes: bytes, kind: int = uapi.NFTA_LIST_ELEM) -> bytes:
    """Return an expression, wrapped in an attribute of the type ``kind``."""
    return nested(
        kind, attribute(uapi.NFTA_EXPR_NAME, name), nested(uapi.NFTA_EXPR_DATA, *attributes)
    )


def data(kind: int, value: bytes) -> bytes:
    """Return an attribute that holds constant data (NFTA_DATA_VALUE)."""
    return nested(kind, attribute(uapi.NFTA_DATA_VALUE, value))


def nested(kind: int, *attributes: bytes) -> bytes:
    """Return an attribute that contains other attributes."""
    return attribute(kind | uapi.NLA_F_NESTED, b"".join(attributes))


def number(kind: int, value: int, length: int = 4) -> bytes:
    """Return an attribute with a big-endian number."""
    return attribute(kind, value.to_bytes(length, "big", signed=True))


ACCEPT, DROP = verdict(uapi.NF_ACCEPT), verdict(uapi.NF_DROP)
IS_REPLY: Final = ct(uapi.NFT_CT_DIRECTION) + compare(bytes([uapi.IP_CT_DIR_REPLY]))
