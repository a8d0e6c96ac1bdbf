"""Says which features a node loses if the kernel lacks a part of nftables. Sans-IO.

A *part* is an nftables family or expression that a kernel can be built without, such as the bridge
family or ``fib``. The node leaves out the rules that need a missing optional part, and warns.

Ref: docs/reference/host.md#missing-parts-of-nftables.
"""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Final

from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter.nft_parts import Part, describe

REMEDY: Final = "install the kernel's module for it, or boot a kernel that has it"
#: If any of these parts is missing, no container on this host can join an isolated network.
FOR_ISOLATION: Final = frozenset({Part.BRIDGE, Part.FIB_IPV4, Part.FIB_IPV6})

_WITHOUT_FIB: Final = (
    "the node publishes no {0} ports, containers of joined bridges can pose as "
    "neighbours towards the router, and isolated networks get no container"
)
_WITHOUT_REJECT: Final = "{0} connections that a policy ends time out instead of being reset"
_WITHOUT_LOG: Final = "network policy does not log its denials"
#: For each part that a node can run without, the consequence if it is missing.
EFFECTS: Final = {
    Part.BRIDGE: (
        "containers' router advertisements, redirects and multicast to other subnets are not "
        "filtered, and isolated networks, port security and network policy get no container"
    ),
    Part.IPV6: "containers reach the host and the router's ports by IPv6, and get no IPv6 network",
    Part.INET: "network policy cannot be enforced",
    Part.FIB_IPV4: _WITHOUT_FIB.format("IPv4"),
    Part.FIB_IPV6: _WITHOUT_FIB.format("IPv6"),
    Part.FIB_INET: "no pod starts under a network policy",
    Part.REJECT_IPV4: _WITHOUT_REJECT.format("IPv4"),
    Part.REJECT_IPV6: _WITHOUT_REJECT.format("IPv6"),
    Part.LOG: _WITHOUT_LOG,
    Part.LIMIT: _WITHOUT_LOG,
}


def optional_for(rules: HostRules) -> frozenset[Part]:
    """Return the parts whose rules may be left out of a bridge's tables."""
    parts = FOR_ISOLATION | {Part.REJECT_IPV4, Part.REJECT_IPV6}
    routes_ipv6 = rules.with_ipv6 or any(each.version == 6 for each in rules.outbound)
    return parts if routes_ipv6 else parts | {Part.IPV6}


def port_security_problem(rules: HostRules, missing: Set[Part]) -> str:
    """Return the reason if port security is switched on but cannot be enforced, else ""."""
    if not rules.port_security or Part.BRIDGE not in missing:
        return ""
    return f"port security cannot be enforced: {describe({Part.BRIDGE})}"


def warnings(missing: Set[Part]) -> Iterator[NodeWarning]:
    """Yield a warning for each of these parts."""
    for part in filter(missing.__contains__, EFFECTS):
        text = f"{describe({part})}, so {EFFECTS[part]}"
        yield NodeWarning(WarningCode.NFTABLES_PART_MISSING, text, REMEDY, part.name.lower())
