"""The service with all tasks that a node has only in a pod of Kubernetes."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from ipaddress import IPv4Network
from typing import Final

import anyio

from weftnet.base.warnings import NodeWarning, Severity, WarningCode
from weftnet.cluster.api import Api
from weftnet.cluster.service import ClusterService
from weftnet.cni.readiness import Readiness
from weftnet.control.api.views.warnings import warnings
from weftnet.control.kube.local import ClusterMember
from weftnet.control.kube.pod_network import PodNetworkSetup
from weftnet.control.kube.settings import KubeSettings
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.node import Observe
from weftnet.control.options.node import ControlOptions
from weftnet.doctor.kubernetes import first_network, policy_controller, service_overlap
from weftnet.host.service import HostService
from weftnet.ipam.address import Cidr
from weftnet.ipam.service import IpamService

#: No Events: the cluster knows of a dead Node, which all others would report, or cannot be reached.
_NO_EVENT: Final = (
    WarningCode.OWNER_UNREACHABLE,
    WarningCode.API_UNREACHABLE,
    WarningCode.POLICY_STALE,
)


class KubeService:
    """The tasks of a node in a pod of Kubernetes, next to the network itself.

    ``problem`` returns the node's response to CNI's STATUS. ``mtu`` returns the bridge's MTU, 0
    while there is no router.

    Raises:
        ConfigError: the pod's environment cannot be read.
    """

    def __init__(
        self,
        options: ControlOptions,
        mesh: MeshService,
        ipam: IpamService | None,
        host: HostService,
        problem: Readiness,
        mtu: Callable[[], int],
        observe: Observe,
    ) -> None:
        self._observe = observe
        self._mtu = mtu
        settings = KubeSettings.of(os.environ, options)
        self._settings = settings
        self._expects_npc = options.expect_npc
        overlap = None if ipam is None else service_overlap(_network(ipam.universe), os.environ)

        def reason() -> str:
            if overlap is not None:
                return overlap.sentence()
            return "" if (found := problem()) is None else found.reason

        expose = None if ipam is None else host.expose
        self._setup = PodNetworkSetup(settings, expose, reason)
        self.api = Api(settings.server)
        self._cluster = ClusterService(
            self.api,
            settings.namespace,
            settings.node,
            ClusterMember(mesh, ipam, self._events, mtu),
            sync_targets=not options.peers,
            may_seed=not options.ipalloc_init,
        )

    async def run(self) -> None:
        """Serve until cancelled. No error of the API server or the host ends the service."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._cluster.run, self._setup.done)
            await self._setup.run()

    @property
    def node_address(self) -> str:
        """The address of this host's Node; "" while it is not known."""
        return self._cluster.node_address

    @property
    def knows_mtus(self) -> bool:
        """Whether the MTUs of the cluster's nodes have been read."""
        return self._cluster.lowest_mtu_peer is not None

    def pod_mtu(self) -> int:
        """Return the MTU for new pods, the smallest of the cluster; 0 stands for the bridge's."""
        narrowest, ours = self._cluster.lowest_mtu_peer, self._mtu()
        return 0 if narrowest is None or narrowest.mtu >= ours else narrowest.mtu

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield the warnings about this node's part in the cluster."""
        if self._setup.waits_for:
            text = f"pods are not served yet: {self._setup.waits_for}"
            yield NodeWarning(WarningCode.PODS_NOT_SERVED, text)
        if (other := first_network(self._settings.networks)) is not None:
            yield NodeWarning(WarningCode.OTHER_CNI_NETWORK, other.detail, other.remedy)
        if not self._expects_npc and (controller := policy_controller()) is not None:
            yield NodeWarning(WarningCode.WEAVE_NPC_RUNNING, controller.detail, controller.remedy)
        if problem := self._cluster.problem():
            text = f"the API server cannot be watched: {problem}"
            yield NodeWarning(WarningCode.API_UNREACHABLE, text)
        yield from self._cluster.capacity_warnings()
        if (mtu := self.pod_mtu()) and (narrowest := self._cluster.lowest_mtu_peer) is not None:
            yield NodeWarning(
                WarningCode.POD_MTU_REDUCED,
                f"new pods get the MTU {mtu} of the node {narrowest.node}, not {self._mtu()}",
                "WEAVE_MTU sets one for all",
            )

    async def _events(self) -> list[NodeWarning]:
        """Return the node's warnings that are worth an Event."""
        return [
            each
            for each in warnings(await self._observe(0))
            if each.code.severity is not Severity.INFO and each.code not in _NO_EVENT
        ]


def _network(universe: Cidr) -> IPv4Network:
    return IPv4Network((universe.addr, universe.prefix_len), strict=False)
