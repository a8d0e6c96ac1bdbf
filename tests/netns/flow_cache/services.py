"""Builders of the rules that kube-proxy writes for Services, in iptables and nftables mode.

Each builder returns a command and its input. Each Service lists its server twice as an endpoint.
The rules thus include kube-proxy's random choice, but its result is the same in every network.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tests.netns.flow_cache.flows import Plan
from weftnet.base.ip import Family

CLUSTER_IP, CLUSTER_IP6 = "10.96.0.1", "fd96::1"
#: A Service whose clients are masqueraded, as those of a NodePort are.
MASQUERADED_IP, MASQUERADED_IP6 = "10.96.0.2", "fd96::2"
_MARK: Final = "0x4000"


def by_iptables(plans: Sequence[Plan], family: Family) -> tuple[str, str]:
    """Return the rules of the mode ``iptables``, for legacy iptables."""
    lines = ["*filter", "-A FORWARD -m conntrack --ctstate INVALID -j DROP", "COMMIT", "*nat"]
    lines.append(f"-A POSTROUTING -m mark --mark {_MARK}/{_MARK} -j MASQUERADE")
    for plan in plans:
        rule = f"-A PREROUTING -d {plan.service} -p {plan.protocol} --dport {plan.service_port}"
        if plan.service in (MASQUERADED_IP, MASQUERADED_IP6):
            lines.append(f"{rule} -j MARK --or-mark {_MARK}")
        dnat = f"-j DNAT --to-destination {plan.endpoint(plan.server)}"
        lines += [f"{rule} -m statistic --mode random --probability 0.5 {dnat}", f"{rule} {dnat}"]
    return f"{family.nft}tables-legacy-restore --noflush", "\n".join([*lines, "COMMIT\n"])


def by_nftables(plans: Sequence[Plan], family: Family) -> tuple[str, str]:
    """Return the rules of the mode ``nftables``."""
    rules = []
    for plan in plans:
        rule = f"{family.nft} daddr {plan.service} {plan.protocol} dport {plan.service_port}"
        if plan.service in (MASQUERADED_IP, MASQUERADED_IP6):
            rules.append(f"{rule} meta mark set meta mark | {_MARK}")
        dnat = f"dnat to {plan.endpoint(plan.server)}"
        rules += [f"{rule} numgen random mod 2 0 {dnat}", f"{rule} {dnat}"]
    table = f"""
        table {family.nft} kube-proxy {{
            chain forward {{ type filter hook forward priority -110; ct state invalid drop; }}
            chain services {{ type nat hook prerouting priority -90; {"; ".join(rules)}; }}
            chain masquerading {{
                type nat hook postrouting priority 90; meta mark & {_MARK} != 0 masquerade
            }}
        }}
    """
    return "nft -f -", table
