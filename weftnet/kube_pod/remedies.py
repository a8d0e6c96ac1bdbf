"""The remedies of warnings, for a node in a pod."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from weftnet.api.node_view import Remedies
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.ipam.status import IpamStatus, WaitReason
from weftnet.options.variables import in_pod_terms

#: A pod has no command line to change, and its peers come from the cluster.
_REMEDIES: Final = {
    WarningCode.NO_PASSWORD: (
        "set WEFT_HOST_KEYS=1 or create the Secret weave-passwd, and restart the DaemonSet"
    ),
    WarningCode.PASSWORD_MISMATCH: "give all nodes the same password, by the Secret weave-passwd",
    WarningCode.OLD_PASSWORD: (
        "when all nodes have the new one, remove the key weave-passwd-old from the Secret "
        "weave-passwd; without that key, the old one expires three minutes after the change"
    ),
    WarningCode.PEER_UNREACHABLE: (
        "check that its pod of weave-net runs and its port is open; if it is gone, delete its Node"
    ),
    WarningCode.NAME_COLLISION: (
        "drain the Node whose disk is a copy, empty /var/lib/weave on its host, and reboot it"
    ),
    WarningCode.OWNER_UNREACHABLE: "if it never comes back, delete its Node",
    WarningCode.CONNECTION_LIMIT: "raise CONN_LIMIT",
    WarningCode.ADDRESSES_LOW: "delete pods and Nodes that are not needed",
}
#: Why a pod waits for an address without an end, and the remedy.
_BLOCKED: Final = {
    WaitReason.UNREACHABLE_PEER: (
        "the addresses that they need belong to unreachable nodes",
        "see 'weft status ipam', and delete the Nodes that never come back",
    ),
    WaitReason.DUPLICATE_NAME: (
        "another host has this one's peer name",
        _REMEDIES[WarningCode.NAME_COLLISION],
    ),
    WaitReason.EXHAUSTED: ("all addresses are in use", _REMEDIES[WarningCode.ADDRESSES_LOW]),
}


class PodRemedies(Remedies, frozen=True):
    """The advice in warnings, for the operator of a DaemonSet."""

    def adapt(self, warning: NodeWarning) -> NodeWarning:
        """Return a warning whose remedy names variables and Secrets in place of options."""
        return replace(warning, remedy=_REMEDIES.get(warning.code) or in_pod_terms(warning.remedy))

    def blocked_allocations(self, status: IpamStatus) -> Iterator[NodeWarning]:
        """Yield a warning for each reason why pods get no address."""
        reasons = {each.reason for each in status.waiting}
        for reason, (cause, remedy) in _BLOCKED.items():
            if reason in reasons:
                text = f"pods wait for an address: {cause}"
                yield NodeWarning(WarningCode.ALLOCATION_BLOCKED, text, remedy)

    def set_mtu(self, mtu: int) -> str:
        """Return how to set the MTU."""
        return f"set WEAVE_MTU to {mtu}"
