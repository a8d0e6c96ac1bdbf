"""The fixed addresses of StatefulSets' pods, which outlast a pod's move. Sans-IO.

A lease begins when the API shows a pod with the address that it asks for. So an annotation alone
reserves nothing, and a lease proves that the address is no bridge's or host's. The lease lasts
while a pod of that name asks for the address, and for some time afterwards.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

import msgspec

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import CniError
from weftnet.kube.addressing.annotations import Pod, addresses_of, parse_ips, spellings

#: For this long after its pod has gone, no other pod gets the address by asking for it.
EXCLUSIVE_S: Final = 60.0
#: For this long it is not allocated.
RESERVED_S: Final = 3600.0
#: The limit of leases without a pod in one namespace, since no quota counts these.
VACANT_MAX: Final = 256


class Lease(msgspec.Struct, frozen=True):
    """The lease of ``pod``, as namespace/name. ``vacant_since`` is Unix time, None with a pod."""

    pod: str
    vacant_since: float | None = None

    def excludes(self, pod: str, now: float) -> bool:
        """Return whether ``pod`` may not have the address."""
        since = self.vacant_since
        return pod != self.pod and (since is None or now - since < EXCLUSIVE_S)


def renew(
    leases: Mapping[int, Lease], pods: Mapping[str, Pod], now: float, plan: AddressPlan = IPV4_ONLY
) -> dict[int, Lease]:
    """Return the leases by address, given all pods of StatefulSets that ask for an address."""
    asked = {key: _asked(pod, plan) for key, pod in pods.items()}
    renewed: dict[int, Lease] = {}
    vacant: list[tuple[float, int, str]] = []
    for addr, lease in leases.items():
        if lease.pod not in asked:
            since = now if lease.vacant_since is None else lease.vacant_since
            vacant.append((since, addr, lease.pod))
        elif asked[lease.pod] == addr:
            renewed[addr] = Lease(lease.pod)
    counts: Counter[str] = Counter()
    for since, addr, key in sorted(vacant, reverse=True):
        counts[namespace := key.partition("/")[0]] += 1
        if now - since < RESERVED_S and counts[namespace] <= VACANT_MAX:
            renewed[addr] = Lease(key, since)
    for key, wanted in asked.items():
        if wanted is not None and pods[key].address in spellings(wanted, plan):
            renewed[wanted] = Lease(key)
    return renewed


def _asked(pod: Pod, plan: AddressPlan) -> int | None:
    try:
        addresses = addresses_of(parse_ips(pod.annotations.ips, "", plan))
    except CniError:
        return None
    ordinal = pod.ordinal or 0
    return addresses[ordinal] if ordinal < len(addresses) else None
