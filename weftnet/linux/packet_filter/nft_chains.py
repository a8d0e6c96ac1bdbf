"""This module reads nftables tables, chains and rules through netlink, where nft is unreliable.

For example, ``nft -j list chains`` aborts if the name of any chain is not UTF-8. One such chain
would hide all other chains.

Ref: Linux include/uapi/linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

import msgspec

from weftnet.linux import uapi
from weftnet.linux.netlink import (
    HEADER,
    NetlinkSocket,
    attribute,
    each_attribute,
    read_attributes,
    text_of,
)
from weftnet.linux.packet_filter.nft_events import FAMILIES, request_generation

_GET_TABLE: Final = uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETTABLE
_GET_CHAINS: Final = uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETCHAIN
_GET_SET: Final = uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETSET
_GET_ELEMENTS: Final = uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETSETELEM
#: The encoded names of the expressions in a set's elements that count packets to match them.
_STATEFUL: Final = {each: attribute(uapi.NFTA_EXPR_NAME, each) for each in ("limit", "quota")}
#: Finds a lookup in a set, or a load from the transport header at an offset that is not that of a
#: port, an ICMP code or the TCP flags.
_NEEDS_NFT: Final = re.compile(
    re.escape(attribute(uapi.NFTA_EXPR_NAME, "lookup"))
    + b"|"
    + re.escape(attribute(uapi.NFTA_PAYLOAD_BASE, uapi.NFT_PAYLOAD_TRANSPORT_HEADER.to_bytes(4)))
    + re.escape(attribute(uapi.NFTA_PAYLOAD_OFFSET, 0)[:4])
    + rb"(?!\0\0\0[\0\1\2\x0d])"
)
#: The expressions that test no condition. "objref" may test one, but nft always shows that
#: expression in its listing, so callers know about it already.
_UNCONDITIONAL: Final = ("comment", "counter", "immediate", "log", "objref", "reject", "target")
_ATTRIBUTES_AT: Final = HEADER.size + 4
_FAMILY_NAMES: Final = {number: name for name, number in FAMILIES.items()}
_HOOKS: Final = {
    uapi.NF_INET_PRE_ROUTING: "prerouting",
    uapi.NF_INET_LOCAL_IN: "input",
    uapi.NF_INET_FORWARD: "forward",
    uapi.NF_INET_LOCAL_OUT: "output",
    uapi.NF_INET_POST_ROUTING: "postrouting",
}
_DEVICE_HOOKS: Final = {uapi.NF_NETDEV_INGRESS: "ingress", uapi.NF_NETDEV_EGRESS: "egress"}
_DUMPS_MAX: Final = 3


def dump_chains(of_type: str) -> list[dict[str, str]]:
    """List the chains of all families except arp, with the keys of nft's JSON. This call blocks.

    With ``of_type``, only base chains of that type are listed.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """
    wanted = of_type.encode()
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for _ in range(_DUMPS_MAX):  # A dump may skip chains if others are deleted meanwhile.
            generation = request_generation(kernel)
            # Search the raw bytes first, to avoid decoding kube-proxy's thousands of chains.
            messages = [each for each in kernel.stream(_GET_CHAINS, bytes(4)) if wanted in each]
            if request_generation(kernel) == generation:
                break
    chains = (_decode(each) for each in messages if each[HEADER.size] in _FAMILY_NAMES)
    return [each for each in chains if not of_type or each.get("type") == of_type]


def _decode(message: bytes) -> dict[str, str]:
    found = read_attributes(message[_ATTRIBUTES_AT:])
    chain = {
        "family": _FAMILY_NAMES[message[HEADER.size]],
        "table": text_of(found[uapi.NFTA_CHAIN_TABLE]),
        "name": text_of(found[uapi.NFTA_CHAIN_NAME]),
    }
    if uapi.NFTA_CHAIN_HOOK in found:
        hook = read_attributes(found[uapi.NFTA_CHAIN_HOOK])
        names = _DEVICE_HOOKS if chain["family"] == "netdev" else _HOOKS
        number = int.from_bytes(hook[uapi.NFTA_HOOK_HOOKNUM])
        chain |= {
            "type": text_of(found[uapi.NFTA_CHAIN_TYPE]),
            "hook": names.get(number, "ingress"),
            "prio": str(int.from_bytes(hook[uapi.NFTA_HOOK_PRIORITY], signed=True)),
        }
    return chain


class KernelRule(msgspec.Struct, frozen=True, gc=False):
    """A rule with its undecoded expressions."""

    chain: str
    handle: int
    expressions: bytes

    def is_unconditional(self) -> bool:
        """Return whether the rule is known to apply to all packets."""
        return all(name in _UNCONDITIONAL for name, _ in self._decode())

    def names(self) -> set[str]:
        """Return the names of the expressions and matches, also of those that it adds to a set."""
        return {stateful_name(self.expressions), *(name for name, _ in self._decode())} - {""}

    def needs_nft(self) -> bool:
        """Return whether the rule has an expression that iptables-nft omits without an error."""
        return _NEEDS_NFT.search(self.expressions) is not None

    def iptables_comment(self) -> str:
        """Return the text of the rule's iptables match "comment", or "" if it has none."""
        return next((text_of(info) for name, info in self._decode() if name == "comment"), "")

    def _decode(self) -> Iterator[tuple[str, bytes]]:
        """Yield the name of each expression with b"", or an iptables match's name and data."""
        for _, each in each_attribute(self.expressions):
            found = read_attributes(each)
            if (name := text_of(found[uapi.NFTA_EXPR_NAME])) == "match":
                match = read_attributes(found[uapi.NFTA_EXPR_DATA])
                yield text_of(match[uapi.NFTA_MATCH_NAME]), match.get(uapi.NFTA_MATCH_INFO, b"")
            else:
                yield name, b""


def dump_rules(family: str, table: str, chain: str = "") -> list[KernelRule]:
    """List the rules of a table, or of one chain, in their order. Blocks, and may raise OSError."""
    of_chain = attribute(uapi.NFTA_RULE_CHAIN, chain) if chain else b""
    return [
        KernelRule(
            text_of(one[uapi.NFTA_RULE_CHAIN]),
            int.from_bytes(one[uapi.NFTA_RULE_HANDLE]),
            one.get(uapi.NFTA_RULE_EXPRESSIONS, b""),
        )
        for one in dump(uapi.NFT_MSG_GETRULE, family, table, of_chain)
    ]


def dump(kind: int, family: str, table: str, more: bytes) -> Iterator[dict[int, bytes]]:
    """Yield the attributes of each object of a table, for a request ``NFT_MSG_GET*``."""
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        request = _address(family, table) + more
        for message in kernel.stream(uapi.NFNL_SUBSYS_NFTABLES << 8 | kind, request):
            yield read_attributes(message[_ATTRIBUTES_AT:])


def stateful_name(data: bytes) -> str:
    """Return "limit" or "quota" if netlink messages hold such an expression, and otherwise ""."""
    return next((name for name, encoded in _STATEFUL.items() if encoded in data), "")


def stateful_name_in_set(family: str, table: str, name: str) -> str:
    """Return the :func:`stateful_name` of a set and its elements. Blocks, and may raise OSError."""
    request = _address(family, table) + attribute(uapi.NFTA_SET_NAME, name)
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        return stateful_name(kernel.request(_GET_SET, request)) or max(
            map(stateful_name, kernel.stream(_GET_ELEMENTS, request)), default=""
        )


def has_chain(family: str, table: str, chain: str) -> bool:
    """Return whether a chain exists. This call blocks, and may raise OSError."""
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        try:
            kernel.request(
                _GET_CHAINS, _address(family, table) + attribute(uapi.NFTA_CHAIN_NAME, chain)
            )
        except FileNotFoundError:
            return False
    return True


def has_owner(family: str, table: str) -> bool:
    """Return whether a table has the flag "owner". This call blocks, and may raise OSError."""
    return bool(_flags(family, table) & uapi.NFT_TABLE_F_OWNER)


def is_dormant(family: str, table: str) -> bool:
    """Return whether a table is dormant, so that no packet enters it. Blocks; may raise OSError."""
    return bool(_flags(family, table) & uapi.NFT_TABLE_F_DORMANT)


def _flags(family: str, table: str) -> int:
    return int.from_bytes(_read_table(family, table).get(uapi.NFTA_TABLE_FLAGS, b""))


def read_handles(family: str, table: str) -> list[int]:
    """List the handle and the flags of a table, followed by the handles of its rules.

    The list is empty if the table does not exist. This call blocks, and may raise OSError.
    """
    if not (found := _read_table(family, table)):
        return []
    own = (int.from_bytes(found[each]) for each in (uapi.NFTA_TABLE_HANDLE, uapi.NFTA_TABLE_FLAGS))
    return [*own, *(each.handle for each in dump_rules(family, table))]


def _read_table(family: str, table: str) -> dict[int, bytes]:
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        try:
            message = kernel.request(_GET_TABLE, _address(family, table))
        except FileNotFoundError:
            return {}
    return read_attributes(message[_ATTRIBUTES_AT:])


def _address(family: str, table: str) -> bytes:
    return bytes([FAMILIES[family], 0, 0, 0]) + attribute(uapi.NFTA_TABLE_NAME, table)
