"""Tables, chains and rules of nftables by netlink, for what nft does not list reliably.

``nft -j list chains`` aborts if the name of any chain is not UTF-8, which would hide all others.

Source of truth: Linux include/uapi/linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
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
_GET_RULES: Final = uapi.NFNL_SUBSYS_NFTABLES << 8 | uapi.NFT_MSG_GETRULE
#: Expressions at which the evaluation of a rule never stops. nft always lists "objref".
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
    """List the chains of all families but arp, with the keys of nft's JSON. Blocks.

    With ``of_type``, only base chains of that type are listed.

    Raises:
        OSError: the kernel has no nftables, or this process lacks the privilege.
    """
    wanted = of_type.encode()
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        for _ in range(_DUMPS_MAX):  # a dump skips chains if others are deleted meanwhile
            generation = request_generation(kernel)
            # the search spares the decoding of kube-proxy's thousands of chains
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
        }
        if uapi.NFTA_HOOK_DEVS in hook:
            chain["dev"] = " ".join(
                text_of(each) for _, each in each_attribute(hook[uapi.NFTA_HOOK_DEVS])
            )
    return chain


class KernelRule(msgspec.Struct, frozen=True, gc=False):
    """A rule with its undecoded expressions."""

    chain: str
    handle: int
    expressions: bytes

    def is_unconditional(self) -> bool:
        """Return whether the rule is known to apply to all packets."""
        return all(name in _UNCONDITIONAL for name, _ in self._decode())

    def iptables_comment(self) -> str:
        """Return the text of iptables' extension "comment", or ""."""
        return next((text_of(info) for name, info in self._decode() if name == "comment"), "")

    def _decode(self) -> Iterator[tuple[str, bytes]]:
        """Yield the name of each expression; for a match of iptables, its own name and data."""
        for _, each in each_attribute(self.expressions):
            found = read_attributes(each)
            if (name := text_of(found[uapi.NFTA_EXPR_NAME])) == "match":
                match = read_attributes(found[uapi.NFTA_EXPR_DATA])
                yield text_of(match[uapi.NFTA_MATCH_NAME]), match.get(uapi.NFTA_MATCH_INFO, b"")
            else:
                yield name, b""


def dump_rules(family: str, table: str, chain: str = "") -> list[KernelRule]:
    """List the rules of a table, or of one chain, in their order. Blocks; raises OSError."""
    request = _address(family, table) + (attribute(uapi.NFTA_RULE_CHAIN, chain) if chain else b"")
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        rules = (
            read_attributes(one[_ATTRIBUTES_AT:]) for one in kernel.stream(_GET_RULES, request)
        )
        return [
            KernelRule(
                text_of(one[uapi.NFTA_RULE_CHAIN]),
                int.from_bytes(one[uapi.NFTA_RULE_HANDLE]),
                one.get(uapi.NFTA_RULE_EXPRESSIONS, b""),
            )
            for one in rules
        ]


def has_chain(family: str, table: str, chain: str) -> bool:
    """Return whether a chain exists. Blocks; raises OSError."""
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        try:
            kernel.request(
                _GET_CHAINS, _address(family, table) + attribute(uapi.NFTA_CHAIN_NAME, chain)
            )
        except FileNotFoundError:
            return False
    return True


def has_owner(family: str, table: str) -> bool:
    """Return whether only one program can change a table. Blocks; raises OSError."""
    return bool(
        int.from_bytes(_read_table(family, table).get(uapi.NFTA_TABLE_FLAGS, b""))
        & uapi.NFT_TABLE_F_OWNER
    )


def is_dormant(family: str, table: str) -> bool:
    """Return whether a table's chains are taken off their hooks. Blocks; raises OSError."""
    return bool(
        int.from_bytes(_read_table(family, table).get(uapi.NFTA_TABLE_FLAGS, b""))
        & uapi.NFT_TABLE_F_DORMANT
    )


def read_handles(family: str, table: str, chains: Iterable[str] = ("",)) -> list[int]:
    """List the handles of a table and its rules, or those in ``chains``; none if it is missing.

    Blocks; raises OSError.
    """
    if not (found := _read_table(family, table)):
        return []
    return [
        int.from_bytes(found[uapi.NFTA_TABLE_HANDLE]),
        *(one.handle for each in chains for one in dump_rules(family, table, each)),
    ]


def _read_table(family: str, table: str) -> dict[int, bytes]:
    with NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel:
        try:
            message = kernel.request(_GET_TABLE, _address(family, table))
        except FileNotFoundError:
            return {}
    return read_attributes(message[_ATTRIBUTES_AT:])


def _address(family: str, table: str) -> bytes:
    return bytes([FAMILIES[family], 0, 0, 0]) + attribute(uapi.NFTA_TABLE_NAME, table)
