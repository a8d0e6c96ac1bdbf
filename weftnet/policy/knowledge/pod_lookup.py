"""Requests pods from the API server on demand, for policy queries and reports of denials.

A node watches only the pods that its own policies need, but its output should name any pod.
"""

from __future__ import annotations

from ipaddress import IPv4Interface, IPv4Network, ip_address
from typing import Final

from weftnet.base.address_plan import AddressPlan
from weftnet.kube_api import store
from weftnet.kube_api.api import Api
from weftnet.kube_api.watching import list_once
from weftnet.policy.rules.objects import KnownPod, read_pod

_TIMEOUT_S: Final = 3.0
#: Timeout for listing all pods, which must suffice in the largest cluster.
_CLUSTER_TIMEOUT_S: Final = 240.0


class PodLookup:
    """Finds pods by address or namespace. Each request raises ApiError if it fails."""

    def __init__(self, api: Api, pod_range: str, plan: AddressPlan) -> None:
        self._api = api
        self._range = IPv4Network(pod_range, strict=False)
        self._plan = plan

    def is_in_range(self, address: str) -> bool:
        """Return whether an address is in the pods' range."""
        ring_address = self._plan.ring_address(ip_address(address))
        return ring_address is not None and ring_address in self._range

    async def at(self, address: str) -> KnownPod | None:
        """Request the newest running pod that has an address."""
        if not self.is_in_range(address):
            return None
        # status.podIP has only the pod's first address, which may be of the other family
        for each in self._plan.addresses(
            IPv4Interface(self._plan.ring_address(ip_address(address)))
        ):
            source = store.pods(fields=f"status.podIP={each.ip}")
            found, _ = await list_once(self._api, source, read_pod, _TIMEOUT_S)
            if running := [known for known in found.values() if address in known.pod.addresses]:
                return max(running, key=lambda known: known.made_at)
        return None

    async def within(self, namespace: str) -> dict[str, KnownPod]:
        """Request the pods of a namespace; "" stands for all."""
        timeout_s = _TIMEOUT_S if namespace else _CLUSTER_TIMEOUT_S
        return (await list_once(self._api, store.pods(namespace), read_pod, timeout_s)).items
