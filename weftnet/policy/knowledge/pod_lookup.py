"""Requests for pods that the node does not watch, to name them to operators."""

from __future__ import annotations

from ipaddress import IPv4Network, ip_address
from typing import Final

from weftnet.base.address_plan import AddressPlan
from weftnet.base.ip import Family
from weftnet.cluster import store
from weftnet.cluster.api import Api
from weftnet.cluster.watching import list_once
from weftnet.policy.rules.objects import KnownPod, read_pod

_TIMEOUT_S: Final = 3.0
#: Time for all pods of the largest cluster.
_CLUSTER_TIMEOUT_S: Final = 240.0


class PodLookup:
    """The requests of one node; each raises ApiError if it fails."""

    def __init__(self, api: Api, pod_range: str, plan: AddressPlan) -> None:
        self._api = api
        self._range = IPv4Network(pod_range, strict=False)
        self._plan = plan

    def spellings(self, address: str) -> list[str]:
        """Return all addresses of a pod that has this one; none if it is outside of the range."""
        number, plan = self._plan.number(ip_address(address)), self._plan
        if number is None or number not in self._range:
            return []
        return [str(number if one is Family.IPV4 else plan.mapped(number)) for one in plan.families]

    async def at(self, address: str) -> KnownPod | None:
        """Request the newest running pod that has an address."""
        for each in self.spellings(address):  # the field is only the pod's first address
            source = store.pods(fields=f"status.podIP={each}")
            found = await list_once(self._api, source, read_pod, _TIMEOUT_S)
            if running := [one for one in found.values() if address in one.pod.addresses]:
                return max(running, key=lambda one: one.made_at)
        return None

    async def within(self, namespace: str) -> dict[str, KnownPod]:
        """Request the pods of a namespace; "" stands for all."""
        timeout_s = _TIMEOUT_S if namespace else _CLUSTER_TIMEOUT_S
        return await list_once(self._api, store.pods(namespace), read_pod, timeout_s)
