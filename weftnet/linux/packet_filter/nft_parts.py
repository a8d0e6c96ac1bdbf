"""This module lists the optional parts of nftables, and finds the rules that need them. Sans-IO.

A *part* is a table family or an expression that a kernel may be built without. If one part is
missing, the kernel refuses the whole transaction, and does not say which part it lacks.
:func:`weftnet.linux.packet_filter.nft.find_missing` finds that out with :func:`probe`.

Ref: Linux net/netfilter/Kconfig, and netfilter/Kconfig in net/ipv4, net/ipv6 and net/bridge.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Set
from enum import Enum
from typing import Any, Final

import msgspec

from weftnet.base.ip import Family

_Command = dict[str, Any]

_TABLE: Final = "weave-probe-of-the-kernel"
_LOCAL: Final = {
    "match": {"op": "==", "left": {"fib": {"result": "type", "flags": ["daddr"]}}, "right": "local"}
}
_NEW: Final = {"match": {"op": "in", "left": {"ct": {"key": "state"}}, "right": "new"}}


class Part(Enum):
    """A part of nftables, with the kernel's configuration ``option`` for it.

    The part is needed by tables of ``family``, or by tables of every family if that is "". If the
    part has ``keys``, it is needed only by rules that contain one of these expressions. ``sample``
    is an example of such an expression.
    """

    IPV4 = "CONFIG_NF_TABLES_IPV4", "ip"
    IPV6 = "CONFIG_NF_TABLES_IPV6", "ip6"
    INET = "CONFIG_NF_TABLES_INET", "inet"
    BRIDGE = "CONFIG_NF_TABLES_BRIDGE", "bridge"
    FIB_IPV4 = "CONFIG_NFT_FIB_IPV4", "ip", ("fib",), _LOCAL
    FIB_IPV6 = "CONFIG_NFT_FIB_IPV6", "ip6", ("fib",), _LOCAL
    FIB_INET = "CONFIG_NFT_FIB_INET", "inet", ("fib",), _LOCAL
    REJECT_IPV4 = "CONFIG_NFT_REJECT_IPV4", "ip", ("reject",), {"reject": None}
    REJECT_IPV6 = "CONFIG_NFT_REJECT_IPV6", "ip6", ("reject",), {"reject": None}
    CT = "CONFIG_NFT_CT", "", ("ct", "notrack"), _NEW
    NAT = "CONFIG_NFT_NAT", "", ("snat", "dnat", "masquerade"), {"snat": {"addr": "192.0.2.1"}}
    MASQ = "CONFIG_NFT_MASQ", "", ("masquerade",), {"masquerade": None}
    COUNTER = "CONFIG_NFT_COUNTER", "", ("counter",), {"counter": None}
    LOG = "CONFIG_NFT_LOG with CONFIG_NETFILTER_NETLINK_LOG", "", ("log",), {"log": {"group": 0}}
    LIMIT = "CONFIG_NFT_LIMIT", "", ("limit",), {"limit": {"rate": 1, "per": "second"}}

    def __init__(
        self, option: str, family: str, keys: tuple[str, ...] = (), sample: _Command | None = None
    ) -> None:
        self.option, self.family, self.keys, self.sample = option, family, keys, sample

    @property
    def table(self) -> Part:
        """The part that stands for the table family in which this part is probed."""
        return next(each for each in Part if each.family == (self.family or "ip"))


FIB: Final = {Family.IPV4: Part.FIB_IPV4, Family.IPV6: Part.FIB_IPV6}


def describe(missing: Set[Part]) -> str:
    """Return a sentence that names the kernel options of the missing parts."""
    return f"the kernel lacks {', '.join(each.option for each in Part if each in missing)}"


def needed(commands: Iterable[_Command]) -> set[Part]:
    """Return the parts that a transaction needs."""
    return {part for command in commands for part in _needs(command, Part)}


def without(commands: list[_Command], missing: Collection[Part]) -> list[_Command]:
    """Return a transaction without the tables and rules that need one of the missing parts."""
    return [each for each in commands if not any(_needs(each, missing))] if missing else commands


def _needs(command: _Command, among: Iterable[Part]) -> Iterator[Part]:
    for kinds in command.values():
        for subject in kinds.values():
            rule = msgspec.json.encode(subject.get("expr"))
            for part in among:
                is_used = not part.keys or any(f'"{key}":'.encode() in rule for key in part.keys)
                if is_used and part.family in ("", subject["family"]):
                    yield part


def probe(part: Part) -> list[_Command]:
    """Return a transaction for ``nft --check`` that needs only this part and its table family."""
    where = {"family": part.table.family, "table": _TABLE}
    table = {"add": {"table": {"family": part.table.family, "name": _TABLE}}}
    # Probe a family with a base chain. Older kernels accept a table of any family, and only refuse
    # a base chain in it.
    if part.sample is None:
        hook = {"name": "hooked", "type": "filter", "hook": "input", "prio": 0}
        return [table, {"add": {"chain": where | hook}}]
    # Use a chain without a hook, because removing a hook drops the packets in all netfilter queues.
    rule = {"chain": "plain", "expr": [part.sample]}
    return [table, {"add": {"chain": where | {"name": "plain"}}}, {"add": {"rule": where | rule}}]
