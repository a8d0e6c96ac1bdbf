"""This module runs the tasks that a node has only in a Kubernetes pod, and reports its readiness.

Control reports the pod's readiness to the supervisor. To become ready, the node must *serve pods*,
that is, be able to set up the network of new pods. It must also reach the API server and a peer.
That proves that the pod's settings work. After that, no fault makes the pod unready as long as the
router forwards.

Ref: docs/design/cluster.md#readiness.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final

import anyio

from weftnet.api.node_view import Observe
from weftnet.base.address_plan import AddressPlan
from weftnet.base.backoff import Backoff
from weftnet.base.errors import CniError, WeftError
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import report_unready
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.base.timer_scale import scaled
from weftnet.cni.codes import CniCode
from weftnet.cni.install import plugin_directory
from weftnet.cni.readiness import Readiness
from weftnet.containers.service import ContainerService
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.membership.mesh_service import MeshService
from weftnet.doctor.kubernetes import first_network, policy_controller, service_overlap
from weftnet.host.address_spec import AddressSpec, parse_specs
from weftnet.host.overlap import parse_allowed
from weftnet.host.service import HostService
from weftnet.ipam.service import IpamService
from weftnet.kube_api.api import Api
from weftnet.kube_api.nodes import ClusterNode, Groups
from weftnet.kube_api.own_node import Facts
from weftnet.kube_api.service import ClusterService
from weftnet.kube_pod.checks import RangeCheck, other_pod_ranges, unusable_address
from weftnet.kube_pod.cluster_member import ClusterMember
from weftnet.kube_pod.cni_files import CniFiles
from weftnet.kube_pod.ring_change import RingChange
from weftnet.kube_pod.settings import KubeSettings
from weftnet.kube_pod.underlay_mtu import UnderlayMtu
from weftnet.mesh.interface import Mesh
from weftnet.options.node import ControlOptions
from weftnet.options.variables import in_pod_terms
from weftnet.state.store import StateStore

#: Polling interval for the host's CNI files and routes.
_POLL_S: Final = scaled(5.0)

log = logging.getLogger(__name__)
_UNREADY_POLL_S: Final = (0.05, 1.0)

_RETRY_FIRST_S: Final = 0.1
_RETRY_MAX_S: Final = 2.0
#: An ADD waits this long for a node that is starting or taking over.
_ADMIT_S: Final = 8.0
_NO_RING_POLL_S: Final = 0.05
#: While the node does not serve pods, the log gives the reason at this interval.
_LOG_INTERVAL_S: Final = 30.0

Expose = Callable[[list[AddressSpec]], Awaitable[object]]


class KubeService:
    """The tasks of a node in a pod of Kubernetes, next to the network itself.

    ``problem`` returns the node's response to CNI's STATUS. ``mtu`` returns the bridge's MTU, 0
    while there is no router. ``host_key`` and ``denials_key`` return the public keys that the Node
    lists in its annotations, or "": the host key, and the key for exchanging denied connections.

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
        containers: ContainerService,
        problem: Readiness,
        mtu: Callable[[], int],
        observe: Observe,
        store: StateStore,
        *,
        host_key: Callable[[], str],
        denials_key: Callable[[], str],
    ) -> None:
        self._mtu = mtu
        self._host_key = host_key
        self._denials_key = denials_key
        settings = KubeSettings.of(os.environ, options)
        self._settings = settings
        self._expects_npc = options.expect_npc
        self._ipam = ipam
        self._host = host
        self._peer = str(mesh.node.options.name)
        self._problem = problem
        self._dials_nodes = not options.peers
        #: Whether to wait for the ring before requesting the bridge's address. False if that
        #: request itself starts the election of a ring, or may not need a ring.
        self._awaits_ring = not options.ipalloc_init and list(settings.expose) == parse_specs([])
        self._range = None if ipam is None else ipam.universe
        self._plan = plan
        self._ranges = () if self._range is None else plan.ranges(self._range)
        allowed = parse_allowed(options.allow_overlap or ())
        self._range_check = RangeCheck(self._ranges, options.bridge, allowed)
        plugins = plugin_directory(settings.plugins)
        self._files = CniFiles(plugins, settings.networks, settings.conflist)
        expose = None if ipam is None else host.addresses.expose
        self._setup = PodNetworkSetup(
            settings, self._files, expose, self._ring_wait, self._obstacle
        )
        self._change = None if ipam is None else RingChange(ipam, mesh.node, containers)
        self.api = Api(settings.server)
        self._cluster = ClusterService(
            self.api,
            settings.namespace,
            settings.node,
            ClusterMember(mesh, ipam, containers.attachments, observe, store, mtu),
            self._facts,
            sync_targets=not options.peers,
            may_seed=not options.ipalloc_init,
        )
        self._readiness = PodReadiness(self._cluster, mesh.node, self._local_fault)
        self.node_cache = self._cluster.node_cache
        publish = mesh.data_plane.set_underlay_mtu
        self._underlay = UnderlayMtu(self.node_cache, options, store, publish)
        self._by_address: Groups[tuple[str, ...]] = Groups()
        self.node_cache.follow(self._node_changed)

    async def run(self) -> None:
        """Serve until cancelled. No error of the API server or the host ends the service."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._cluster.run)
            tasks.start_soon(self._underlay.rounds.run)
            tasks.start_soon(keep_running, "report the pod's readiness", self._readiness.run)
            await keep_running("begin to serve pods", self._setup.run)
            await Reconciler("check CNI files and routes", self._check, interval_s=_POLL_S).run()

    async def _check(self) -> None:
        await run_in_thread(self._files.repair)
        await self._range_check.refresh()

    async def admit(self) -> None:
        """Delay a CNI ADD until the node serves pods.

        A runtime may send an ADD too early, because an earlier run has left the CNI network list.

        Raises:
            CniError: the node has not begun to serve pods in time; the runtime retries.
        """
        with anyio.move_on_after(_ADMIT_S):
            await self._setup.has_gateway.wait()
            while self._ring_problem(or_refused=True):  # noqa: ASYNC110  rare
                await anyio.sleep(_NO_RING_POLL_S)
            return
        raise CniError(CniCode.TRY_AGAIN, self._not_served())

    def _not_served(self) -> str:
        """Return why the node does not serve pods; "" if it does."""
        reason = self._setup.waits_for or self._ring_problem(or_refused=True)
        return reason and f"pods are not served yet: {reason}"

    def _ring_problem(self, *, or_refused: bool) -> str:
        """Return why this node's addresses may belong to another node; "" if they are its own."""
        if problem := self._cluster.ring_problem():
            return problem
        if self._change is not None and self._change.awaits_gateway(or_refused=or_refused):
            return "the address of the bridge belongs to another node, which has not granted it"
        return ""

    def _node_changed(self, old: ClusterNode | None, new: ClusterNode | None) -> None:
        if (old and old.addresses) != (new and new.addresses) and (node := new or old):
            self._by_address.put(node.name, None if new is None else new.addresses)
            self._range_check.node_changed(old, new)

    def _facts(self) -> Facts:
        return Facts(
            self._peer,
            self._mtu(),
            tuple(str(each.address.ip) for each in self._host.exposed),
            has_ring=self._ipam is not None and self._ipam.has_ring,
            revision=self._settings.revision,
            serves=self.serves,
            was_ready=self._readiness.reached.is_set(),
            host_key=self._host_key(),
            denials_key=self._denials_key(),
            ring="" if self._ipam is None else self._ipam.ring_name,
        )

    def _local_fault(self) -> str:
        """Return why no pod can start on this node; "" if one can."""
        if reason := self._not_served():
            return reason
        if self._files.warning is not None:
            return str(self._files.warning)
        return "" if (problem := self._problem()) is None else problem.reason

    async def _obstacle(self) -> str:
        """Return why the node must not begin to serve pods; "" if it may."""
        if found := service_overlap(self._ranges, os.environ):
            return found.sentence()
        if self._ipam is not None:
            await self._range_check.refresh()
            for overlap in self._range_check.overlaps():
                if overlap.holds_back(self._ipam.view().status):
                    return str(overlap.warning)
        return "" if (problem := self._problem()) is None else problem.reason

    def _ring_wait(self) -> str:
        """Return why the node waits for the cluster's IPAM ring; "" if it does not wait."""
        if self._ipam is None or self._ipam.has_ring or not self._awaits_ring:
            return self._ring_problem(or_refused=False)  # the next step replaces a refused address
        if not self._cluster.nodes:
            return "the list of Nodes has not arrived from the API server"
        if not (seed := self._cluster.seed_node):
            return "no node has initialised the IPAM ring, or sent it to this one"
        return (
            f"the IPAM ring has not arrived from the Node {seed}; check that its pod runs and can "
            "be reached, or delete that Node if it is gone"
        )

    @property
    def serves(self) -> bool:
        """Whether the node has begun to serve pods."""
        return self._setup.done.is_set()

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
        return self._cluster.lowest_mtu is not None

    def pod_mtu(self) -> int:
        """Return the cluster's smallest MTU, for new pods; 0 means that the bridge's applies."""
        narrowest, ours = self._cluster.lowest_mtu, self._mtu()
        return 0 if narrowest is None or narrowest[0] >= ours else narrowest[0]

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield the warnings about this node's part in the cluster."""
        if text := self._not_served():
            yield NodeWarning(WarningCode.PODS_NOT_SERVED, text)
        yield from () if self._change is None else self._change.warnings()
        yield from self._cluster_warnings()
        if self._files.warning is not None:
            yield self._files.warning
        if (other := first_network(self._settings.networks)) is not None:
            yield NodeWarning(WarningCode.OTHER_CNI_NETWORK, other.detail, other.remedy)
        if not self._expects_npc and (controller := policy_controller()) is not None:
            yield NodeWarning(WarningCode.WEAVE_NPC_RUNNING, controller.detail, controller.remedy)
        if self.node_cache.is_deleted:
            yield NodeWarning(WarningCode.NOT_A_MEMBER, self.node_cache.problem())
        elif problem := self._cluster.problem():
            yield NodeWarning(WarningCode.API_UNREACHABLE, problem)
        if (mtu := self.pod_mtu()) and (narrowest := self._cluster.lowest_mtu) is not None:
            yield NodeWarning(
                WarningCode.POD_MTU_REDUCED,
                f"new pods get the MTU {mtu} of the node {narrowest[1]}, not {self._mtu()}",
                "on that Node, 'ip route get' with the address of another Node shows the interface "
                "with the smaller MTU; WEAVE_MTU sets one for all",
            )

    def _cluster_warnings(self) -> Iterator[NodeWarning]:
        """Yield warnings about overlapping ranges, and about this Node's address and podCIDR."""
        nodes = self._cluster.nodes
        yield from (each.warning for each in self._range_check.overlaps())
        if (own := nodes.get(self._settings.node)) is None:
            return
        alike = self._by_address[own.addresses]
        if self._dials_nodes and (found := unusable_address(own, alike, len(nodes))):
            yield found
        if self._settings.checks_pod_cidr and self._range:
            yield from other_pod_ranges(own, self._range, self._plan)


class PodNetworkSetup:
    """The steps that make a node serve pods: give the bridge an address, write the network list.

    A kubelet reports the network as ready once the CNI network list exists. Therefore the list is
    written only after the bridge has an address, and only if nothing else is wrong. The list is
    never removed, because no pod could be torn down without it. Each step is retried until it
    succeeds.

    ``ring_wait`` returns why the node has no IPAM ring yet, and ``problem`` returns what is wrong
    with the node. Both return "" if all is well.
    """

    def __init__(
        self,
        settings: KubeSettings,
        files: CniFiles,
        expose: Expose | None,
        ring_wait: Callable[[], str],
        problem: Callable[[], Awaitable[str]],
    ) -> None:
        self._settings = settings
        self._files = files
        self._expose = expose
        self._ring_wait = ring_wait
        self._problem = problem
        #: Why pods are not served yet; "" once they are.
        self.waits_for = "the node is starting"
        self.has_gateway = anyio.Event()
        self.done = anyio.Event()

    async def run(self) -> None:
        """Run all steps, however long they take."""
        await self._retry(self._await_ring, _NO_RING_POLL_S)
        # The checks come after the ring, which shows whether the cluster already uses the range.
        for step in (self._problem, self._expose_bridge, self._problem):
            await self._retry(step)
        self.has_gateway.set()
        await self._retry(self._write)
        self.waits_for = ""
        self.done.set()
        log.info("pods are served", extra=kv(node=self._settings.node))

    async def _retry(self, step: Callable[[], Awaitable[str]], max_s: float = _RETRY_MAX_S) -> None:
        """Repeat a step until it returns no reason for another attempt."""
        backoff, logged_at = Backoff(min(_RETRY_FIRST_S, max_s), max_s), anyio.current_time()
        while True:
            try:
                reason = await step()
            except (WeftError, OSError) as err:
                reason = in_pod_terms(str(err))
            if not reason:
                return
            self.waits_for = reason
            if anyio.current_time() - logged_at >= _LOG_INTERVAL_S:
                logged_at = anyio.current_time()
                log.warning("pods are not served yet", extra=kv(reason=reason))
            await anyio.sleep(backoff.next_delay())

    async def _await_ring(self) -> str:
        return self._ring_wait()

    async def _expose_bridge(self) -> str:
        """Give the bridge an address, by which the host reaches pods.

        Pods reach the host and the networks beyond it by the same address.
        """
        self.waits_for = "an address for the bridge"
        if self._expose is not None:
            await self._expose(list(self._settings.expose))
        return ""

    async def _write(self) -> str:
        await run_in_thread(self._files.write)
        return ""


class PodReadiness:
    """The readiness of one control process. ``local_fault`` returns why no pod can start here."""

    def __init__(
        self,
        cluster: ClusterService,
        mesh: Mesh,
        local_fault: Callable[[], str],
    ) -> None:
        self._cluster = cluster
        self._mesh = mesh
        self._local_fault = local_fault
        self._has_joined = False
        #: Set when the pod is ready for the first time.
        self.reached = anyio.Event()

    async def run(self) -> None:
        """Report why the pod is not ready, until it is."""
        notifier, backoff = Notifier(), Backoff(*_UNREADY_POLL_S)
        reported = None
        while reported != "":
            if no_access := self._cluster.node_cache.access_problem():
                reason = self._local_fault() or no_access
            else:  # the lack of peers may be the cause of the fault
                reason = "; ".join(filter(None, (self._local_fault(), self._isolation())))
            if reason != reported and report_unready(notifier, reason):
                reported = reason
            if not reason:
                self.reached.set()
            await anyio.sleep(backoff.next_delay())

    def _isolation(self) -> str:
        """Return a message that names the other nodes; "" once this node has reached any peer."""
        if self._has_joined:
            return ""
        mesh = self._mesh
        # Count the password mismatches of outbound connections too. A new node of a thin mesh has
        # no others, since nobody dials it.
        is_refused = mesh.password_mismatches > 0
        # If we have a password, a peer that refuses it counts as reached. Setting or changing the
        # password splits the network until the update has reached all nodes. So does a password
        # that replaces host keys.
        own, nodes = self._cluster.node_cache.own, self._cluster.nodes.values()
        leaves_keys = own is not None and own.gave_up_key and any(each.has_key for each in nodes)
        self._has_joined = ((is_refused or leaves_keys) and bool(mesh.options.password)) or any(
            each.state == "established" for each in mesh.connections()
        )
        if self._has_joined:
            return ""
        if (others := self._cluster.other_routers()) is None:
            return self._cluster.problem() or "the list of peers has not been read yet"
        if not others:
            return ""
        remedy = "see 'weft status connections'"
        if is_refused:
            remedy = "put their password into the Secret weave-passwd, and delete this pod"
        return f"none of the other nodes is connected ({list_some(others)}); {remedy}"
