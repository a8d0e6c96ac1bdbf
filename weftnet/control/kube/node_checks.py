"""Checks of this host's Node object against what the pod network needs of it. Without I/O.

Each node reports only its own Node, so that a fault is one Event and not one for each node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from ipaddress import IPv4Network
from typing import Final

from weftnet.base.warnings import NodeWarning, WarningCode
from weftnet.cluster.nodes import ClusterNode

_NAMES_MAX: Final = 3


def unusable_address(own: ClusterNode, nodes: Collection[ClusterNode]) -> NodeWarning | None:
    """Return a warning if there are other nodes, and they cannot dial this one."""
    alike = [one.name for one in nodes if one.address == own.address]
    remedy = "give each kubelet its host's own IPv4 address with '--node-ip'"
    if not own.address and len(nodes) > 1:
        text = f"Nodes without an IPv4 address cannot be dialled: {list_names(alike)}"
    elif len(alike) > 1:
        text = f"Nodes that share the address {own.address} cannot be dialled: {list_names(alike)}"
        remedy += ", or delete the Node whose host is gone"
    else:
        return None
    return NodeWarning(WarningCode.NODE_ADDRESS_UNUSABLE, text, remedy, own.address)


def other_pod_range(own: ClusterNode, range_: IPv4Network) -> NodeWarning | None:
    """Return a warning if the cluster expects this Node's pods outside ``range_``."""
    if not own.pod_cidr or IPv4Network(own.pod_cidr).subnet_of(range_):
        return None
    return NodeWarning(
        WarningCode.POD_CIDR_MISMATCH,
        f"the Node's podCIDR {own.pod_cidr} is outside the pods' range {range_}, so kube-proxy "
        "probably masquerades connections to Services, and network policies deny allowed clients",
        f"set IPALLOC_RANGE to the cluster's pod range; or set kube-proxy's clusterCIDR to "
        f"{range_}, and CHECK_POD_CIDR to 0",
        own.pod_cidr,
    )


def list_names(names: Iterable[str]) -> str:
    """List names in order; of many only the first ones."""
    ordered = sorted(names)
    more = len(ordered) - _NAMES_MAX
    return ", ".join(ordered[:_NAMES_MAX]) + (f" and {more} more" if more > 0 else "")
