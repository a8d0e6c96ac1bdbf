"""The service with all tasks that a node has only in a pod of Kubernetes."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from ipaddress import IPv4Network
from typing import Final

import anyio
import anyio.to_thread

from weftnet.api.node_view import Observe
from weftnet.api.views.warnings import warnings
from weftnet.base.address_plan import AddressPlan
from weftnet.base.timer_scale import scaled
from weftnet.cluster.api import Api
from weftnet.cluster.nodes import ClusterNode
from weftnet.cluster.service import ClusterService
from weftnet.cni.install import plugin_directory
from weftnet.cni.readiness import Readiness
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.membership.mesh_service import MeshService
from weftnet.doctor.kubernetes import first_network, policy_controller, service_overlap
from weftnet.host.address_spec import parse_specs
from weftnet.host.overlap import parse_allowed
from weftnet.host.service import HostService
from weftnet.ipam.address import Cidr
from weftnet.ipam.service import IpamService
from weftnet.kube.cni_files import CniFiles
from weftnet.kube.event_filter import EventFilter
from weftnet.kube.local import ClusterMember
from weftnet.kube.node_checks import other_pod_ranges, unusable_address
from weftnet.kube.pod_network import PodNetworkSetup
from weftnet.kube.range_check import RangeCheck
from weftnet.kube.readiness import PodReadiness
from weftnet.kube.settings import KubeSettings
from weftnet.options.node import ControlOptions

#: Polling interval for the host's CNI files and routes.
_POLL_S: Final = scaled(5.0)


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
        plan: AddressPlan,
        host: HostService,
        problem: Readiness,
        mtu: Callable[[], int],
        observe: Observe,
    ) -> None:
        self._observe = observe
        self._mtu = mtu
        self._event_filter = EventFilter()
        settings = KubeSettings.of(os.environ, options)
        self._settings = settings
        self._expects_npc = options.expect_npc
        self._ipam = ipam
        self._problem = problem
        self._dials_nodes = not options.peers
        #: False if the request for the bridge's address starts an election, or may need no ring.
        self._awaits_ring = not options.ipalloc_init and list(settings.expose) == parse_specs([])
        self._range = None if ipam is None else _network(ipam.universe)
        self._plan = plan
        self._ranges = () if self._range is None else plan.ranges(self._range)
        allowed = parse_allowed(options.allow_overlap or ())
        self._range_check = RangeCheck(self._ranges, options.bridge, allowed)
        plugins = plugin_directory(settings.plugins)
        self._files = CniFiles(plugins, settings.networks, settings.conflist)
        expose = None if ipam is None else host.expose
        self._setup = PodNetworkSetup(
            settings, self._files, expose, self._ring_wait, self._obstacle
        )
        self.api = Api(settings.server)
        self._cluster = ClusterService(
            self.api,
            settings.namespace,
            settings.node,
            ClusterMember(mesh, ipam, self._events, mtu),
            sync_targets=not options.peers,
            may_seed=not options.ipalloc_init,
        )
        self._readiness = PodReadiness(self._cluster, mesh.node, self._local_fault)
        self.node_cache = self._cluster.node_cache

    async def run(self) -> None:
        """Serve until cancelled. No error of the API server or the host ends the service."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._cluster.run, self._setup.done)
            tasks.start_soon(self._readiness.run)
            tasks.start_soon(self._confirm_ready)
            await self._setup.run()
            while True:
                await anyio.sleep(_POLL_S)
                await anyio.to_thread.run_sync(self._files.repair)
                await self._range_check.refresh()

    async def admit(self) -> None:
        """Raise CniError unless the node has begun to serve pods, or does so in a moment."""
        await self._setup.admit()

    async def _confirm_ready(self) -> None:
        await self._readiness.reached.wait()
        await self._cluster.confirm_ready()

    def _local_fault(self) -> str:
        """Return why no pod can start on this node; "" if one can."""
        if self._setup.waits_for:
            return f"pods are not served yet: {self._setup.waits_for}"
        if self._files.warning is not None:
            return str(self._files.warning)
        return "" if (problem := self._problem()) is None else problem.reason

    async def _obstacle(self) -> str:
        """Return why the node must not begin to serve pods; "" if it may."""
        if found := service_overlap(self._ranges, os.environ):
            return found.sentence()
        if self._ipam is not None:
            await self._range_check.refresh()
            for overlap in self._range_check.overlaps(self._cluster.nodes.values()):
                if overlap.holds_back(self._ipam.view().status):
                    return str(overlap.warning)
        return "" if (problem := self._problem()) is None else problem.reason

    def _ring_wait(self) -> str:
        """Return for whom the node waits to get the IPAM ring; "" if it does not wait."""
        if self._ipam is None or self._ipam.allocator.has_ring or not self._awaits_ring:
            return ""
        if not self._cluster.nodes:
            return "the list of Nodes has not arrived from the API server"
        if (seed := self._cluster.seed_node) in ("", self._settings.node):
            return "no node has initialised the IPAM ring, or sent it to this one"
        return (
            f"the IPAM ring has not arrived from the Node {seed}; check that its pod runs and can "
            "be reached, or delete that Node if it is gone"
        )

    @property
    def node(self) -> str:
        """The name of this host's Node."""
        return self._settings.node

    def nodes(self) -> Iterable[ClusterNode]:
        """Return all known Nodes."""
        return self._cluster.nodes.values()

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
        yield from self._cluster_warnings()
        if self._files.warning is not None:
            yield self._files.warning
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

    def _cluster_warnings(self) -> Iterator[NodeWarning]:
        """Yield the breaches of what the pod network needs of the cluster."""
        nodes = self._cluster.nodes
        yield from (each.warning for each in self._range_check.overlaps(nodes.values()))
        if (own := nodes.get(self._settings.node)) is None:
            return
        if self._dials_nodes and (found := unusable_address(own, nodes.values())):
            yield found
        if self._settings.checks_pod_cidr and self._range:
            yield from other_pod_ranges(own, self._range, self._plan)

    async def _events(self) -> list[NodeWarning]:
        """Return the node's warnings that are worth an Event."""
        return self._event_filter.select(warnings(await self._observe(0)))


def _network(universe: Cidr) -> IPv4Network:
    return IPv4Network((universe.addr, universe.prefix_len), strict=False)
