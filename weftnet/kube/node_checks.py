"""Checks of this host's Node object against what the pod network needs of it. Without I/O.

Each node reports only its own Node, so that a fault is one Event and not one for each node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from ipaddress import IPv4Network, ip_network
from typing import Final

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.ip import Family
from weftnet.cluster.nodes import ClusterNode
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.overlap import is_allowed
from weftnet.options.variables import RANGES

_NAMES_MAX: Final = 3


def unusable_address(own: ClusterNode, nodes: Collection[ClusterNode]) -> NodeWarning | None:
    """Return a warning if there are other nodes, and they cannot dial this one."""
    alike = [one.name for one in nodes if one.address == own.address]
    remedy = "give each kubelet its host's own address with '--node-ip'"
    if not own.address and len(nodes) > 1:
        text = f"Nodes without an IP address cannot be dialled: {list_names(alike)}"
    elif len(alike) > 1:
        text = f"Nodes that share the address {own.address} cannot be dialled: {list_names(alike)}"
        remedy += ", or delete the Node whose host is gone"
    else:
        return None
    return NodeWarning(WarningCode.NODE_ADDRESS_UNUSABLE, text, remedy, own.address)


def other_pod_ranges(
    own: ClusterNode, range_: IPv4Network, plan: AddressPlan = IPV4_ONLY
) -> Iterator[NodeWarning]:
    """Yield a warning for each family in which the cluster expects this Node's pods elsewhere."""
    expected = {Family.of(each): ip_network(each) for each in own.pod_cidrs}
    if expected and expected.keys().isdisjoint(plan.families):
        family, cidr = next(iter(expected.items()))
        yield NodeWarning(
            WarningCode.POD_CIDR_MISMATCH,
            f"the Node's podCIDR {cidr} is {family}, but pods get no such address, so they "
            "probably reach no Service",
            f"set {RANGES[family]} to the cluster's pod range, and IP_FAMILIES to "
            f"{str(family).lower()}",
            str(cidr),
        )
    for ours in plan.ranges(range_):
        if (family := Family.of(ours)) not in expected or is_allowed(
            cidr := expected[family], [ours]
        ):
            continue
        yield NodeWarning(
            WarningCode.POD_CIDR_MISMATCH,
            f"the Node's podCIDR {cidr} is outside the pods' range {ours}, so kube-proxy "
            "probably masquerades connections to Services, and network policies deny allowed "
            "clients",
            f"set {RANGES[family]} to the cluster's pod range; or set kube-proxy's clusterCIDR to "
            f"{ours}, and CHECK_POD_CIDR to 0",
            str(cidr),
        )


def list_names(names: Iterable[str]) -> str:
    """List names in order; of many only the first ones."""
    ordered = sorted(names)
    more = len(ordered) - _NAMES_MAX
    return ", ".join(ordered[:_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")
