"""The service with all tasks that a node has only in a pod of Kubernetes."""

from __future__ import annotations

import os
from collections.abc import Callable
from ipaddress import IPv4Network

import anyio

from weftnet.cluster.api import Api
from weftnet.cluster.service import ClusterService
from weftnet.cni.request import Readiness
from weftnet.control.kube.local import MeshedNode
from weftnet.control.kube.opening import Opening
from weftnet.control.kube.settings import KubeSettings
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.options.node import ControlOptions
from weftnet.doctor.kubernetes import first_network, policy_controller, service_overlap
from weftnet.host.service import HostService
from weftnet.ipam.address import Cidr
from weftnet.ipam.service import IpamService


class KubeService:
    """The tasks of a node in a pod of Kubernetes, next to the network itself.

    ``problem`` returns what the node answers to CNI's STATUS. ``mtu`` returns the bridge's MTU, 0
    while there is no router.

    Raises:
        ConfigError: the pod's environment cannot be read.
    """

    def __init__(
        self,
        options: ControlOptions,
        mesh: MeshService,
        ipam: IpamService | None,
        host: HostService | None,
        problem: Readiness,
        mtu: Callable[[], int],
    ) -> None:
        self._mtu = mtu
        settings = KubeSettings.of(os.environ, options)
        self._mesh = mesh
        self._host = host
        self._settings = settings
        self._expects_npc = options.expect_npc
        overlap = None if ipam is None else service_overlap(_network(ipam.universe), os.environ)

        def reason() -> str:
            if overlap is not None:
                return overlap.sentence()
            return "" if (found := problem()) is None else found.reason

        expose = None if host is None or ipam is None else host.expose
        self._opening = Opening(settings, expose, reason)
        self.api = Api(settings.server)
        self._cluster = ClusterService(
            self.api,
            settings.namespace,
            settings.node,
            MeshedNode(mesh, ipam, self._events, mtu),
            follows=not options.peers,
            divides=not options.ipalloc_init,
        )

    async def run(self) -> None:
        """Serve until cancelled. No answer of the API or the host ends the service."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._cluster.run, self._opening.done)
            await self._opening.run()

    @property
    def node_address(self) -> str:
        """The address of this host's Node; "" while it is not known."""
        return self._cluster.node_address

    @property
    def knows_mtus(self) -> bool:
        """Whether the MTUs of the cluster's nodes have been read."""
        return self._cluster.narrowest is not None

    def pod_mtu(self) -> int:
        """Return the MTU for new pods, the smallest of the cluster; 0 stands for the bridge's."""
        narrowest, ours = self._cluster.narrowest, self._mtu()
        return 0 if narrowest is None or narrowest.mtu >= ours else narrowest.mtu

    def warnings(self) -> tuple[str, ...]:
        """Return the warnings about this node's part in the cluster, for its status."""
        found = self._pods()
        if problem := self._cluster.problem():
            found.append(f"the cluster's API is not followed: {problem}")
        if (mtu := self.pod_mtu()) and (narrowest := self._cluster.narrowest) is not None:
            found.append(
                f"new pods get the MTU {mtu} of the node {narrowest.node}, not {self._mtu()}; "
                "WEAVE_MTU sets one for all"
            )
        return tuple(found)

    def _events(self) -> list[str]:
        """Return the warnings that are worth an Event.

        Warnings of what the user has chosen, or of what the API already knows, are not.
        """
        chosen = self._mesh.fixed_warnings
        found = [text for text in self._mesh.warnings() if text not in chosen]
        found += [] if self._host is None else self._host.view().warnings
        return found + self._pods()

    def _pods(self) -> list[str]:
        """Return the reasons why pods do not get into this network."""
        found = []
        if self._opening.waits_for:
            found.append(f"pods are not served yet: {self._opening.waits_for}")
        if (other := first_network(self._settings.networks)) is not None:
            found.append(other.sentence())
        if not self._expects_npc and (controller := policy_controller()) is not None:
            found.append(controller.sentence())
        return found


def _network(universe: Cidr) -> IPv4Network:
    return IPv4Network((universe.addr, universe.prefix_len), strict=False)
