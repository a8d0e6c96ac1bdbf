"""This module handles a host's addresses that belong to other peers after the IPAM ring changed.

That happens when a node gives up its ring for the cluster's, or returns after its ranges were taken
over. The allocator then asks the new owner to grant each address in use (a *claim*). The owner
refuses an address that it has also allocated. The bridge then gets another address, but a pod keeps
its address until it is restarted. Meanwhile the pod's bridge port is kept down. Otherwise the pod
would receive the traffic of the other pod with that address, and have that pod's rights under the
network policies.

Ref: docs/design/cluster.md#one-ring.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Address, ip_address
from typing import Final

from weftnet.base.names import PeerName
from weftnet.cni.cni_record import CniRecord
from weftnet.cni.config import BUILT_IN_IPAM
from weftnet.containers.records import Attachment
from weftnet.containers.service import ContainerService
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.ipam.service import IpamService
from weftnet.kube_pod.addressing.keeper import IFNAME
from weftnet.mesh.interface import Mesh

#: Maximum total length of the pods' names in one warning, which has to fit into an Event.
_NAMES_LEN: Final = 700


class RingChange:
    """The addresses of this host's bridge and pods that the ring gives to other peers."""

    def __init__(self, ipam: IpamService, mesh: Mesh, containers: ContainerService) -> None:
        self._ipam = ipam
        self._mesh = mesh
        self._registry = containers.attachments.registry
        self._ports = containers.ports

    def awaits_gateway(self, *, or_refused: bool) -> bool:
        """Return whether a reachable peer has still to grant an address of the bridge.

        New pods would get that address as their gateway, and might lose it a moment later. An
        address that the peer has already refused counts only with ``or_refused``.
        """
        ipam = self._ipam
        refused = {ipam.number_of(EXPOSE_IDENT, each) for each in ipam.refused(EXPOSE_IDENT)}
        owners = (
            PeerName.from_int(ipam.address_state(addr).owner)
            for addr, _ in ipam.held(EXPOSE_IDENT)
            if ipam.has_ring and (or_refused or addr not in refused) and self._is_of_peer(addr)
        )
        return any(each in self._mesh.peers.reachable() for each in owners)

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield warnings that name all pods that have to be restarted."""
        records = self._registry.records if self._ipam.has_ring else ()
        groups: list[list[str]] = []
        for name in sorted({each.label for each in records if self._needs_restart(each)}):
            if not groups or len(", ".join((*groups[-1], name))) > _NAMES_LEN:
                groups.append([])
            groups[-1].append(name)
        for names in groups:
            yield NodeWarning(
                WarningCode.PODS_NEED_RESTART,
                "these pods have to be restarted, since their address or their gateway belongs "
                f"to another node: {', '.join(names)}",
                "delete them with 'kubectl -n NAMESPACE delete pod NAME'",
                names[0],
            )

    def _needs_restart(self, record: Attachment) -> bool:
        if not _is_pod(record):
            return False
        if record.host_ifname in self._ports.duplicates:
            return True
        cni = CniRecord.of(record)
        gateway = (cni.gateway or cni.gateway6) if record.ifname == IFNAME else ""
        ring_address = self._ipam.plan.ring_address(ip_address(gateway)) if gateway else None
        return (
            ring_address is not None
            and self._is_of_peer(int(ring_address))
            and self._ipam.holder(int(ring_address)) != EXPOSE_IDENT
        )

    def _is_of_peer(self, addr: int) -> bool:
        return IPv4Address(addr) in self._ipam.universe and not self._ipam.owns(addr)


def _is_pod(record: Attachment) -> bool:
    """Return whether an attachment is a pod's, with addresses from the ring."""
    cni = CniRecord.of(record)
    return "K8S_POD_NAMESPACE" in cni.pod and cni.ipam_type in BUILT_IN_IPAM
