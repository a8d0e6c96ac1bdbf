"""This module connects network policy (:mod:`weftnet.policy`) to the other parts of the node.

It feeds the pods, Nodes and peers to the enforcement, and makes new pods wait for their rules.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from ipaddress import IPv4Network, ip_address
from pathlib import Path
from typing import Final

import anyio
from anyio.abc import TaskStatus
from msgspec.structs import replace

from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import CniError, NftError
from weftnet.base.names import format_peer
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.shared_run import SharedRun
from weftnet.cni.cni_record import CniRecord
from weftnet.cni.codes import CniCode
from weftnet.cni.request import CniRequest
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment, Key
from weftnet.control.membership.mesh_service import MeshService
from weftnet.doctor.kubernetes import policy_controller
from weftnet.host.service import HostService
from weftnet.ipam.service import IpamService
from weftnet.kube_api.events import NodeEvents
from weftnet.kube_api.nodes import ClusterNode
from weftnet.kube_pod.pod_ranges import RangeTracker
from weftnet.kube_pod.service import KubeService
from weftnet.linux.netns import Netns
from weftnet.options.common import DEFAULT_RANGE
from weftnet.options.node import ControlOptions
from weftnet.policy.faults import of_old_routers
from weftnet.policy.knowledge.aliases import Host
from weftnet.policy.knowledge.channel import PodChannel
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef
from weftnet.policy.knowledge.pod_lookup import PodLookup
from weftnet.policy.queries.live import LiveQueries
from weftnet.policy.revocation import Revoker
from weftnet.policy.rules.addresses import canonical_addresses, families_of, preferred
from weftnet.policy.rules.modes import Modes
from weftnet.policy.service import NotEnforcedError, PolicyService, PolicySettings
from weftnet.policy.status import PolicyView, audit_warnings
from weftnet.policy.watch.service import ClusterWatch

_RETRY_S: Final = 60.0


class PolicyPart:
    """The enforcement of network policy, connected to the other parts of the node."""

    def __init__(
        self,
        options: ControlOptions,
        kube: KubeService,
        mesh: MeshService,
        attachments: Attachments,
        host: HostService,
        ipam: IpamService | None,
    ) -> None:
        self._nodes_listed = anyio.Event()
        self._attachments = attachments
        self._host = host
        self._kube = kube
        self._mesh = mesh.node
        plan = self._plan = parse_plan(options.ipalloc_range6, options.ip_families)
        self._ends_connections = options.policy_end_connections
        self._preparing = SharedRun(self._prepare_host)
        modes = Modes(audit=options.policy_audit, own_node=options.policy_own_node)
        state, resolvers = Path(options.db_prefix).parent, options.policy_resolvers.split(",")
        pod_range = options.ipalloc_range or DEFAULT_RANGE
        lookup = PodLookup(kube.api, pod_range, self._plan)
        self.service = PolicyService(
            PolicySettings(
                kube.api,
                kube.node,
                options.bridge,
                state,
                options.control_socket,
                lookup,
                modes,
                canonical_addresses(resolvers),
                domain_minimum_s=options.policy_domain_min_ttl,
            ),
            partial(PodChannel, mesh.node),
            self._own_host,
        )
        host.filter.guard.restorers.append(self.service.wait_installed)
        own = self.service.denials
        self.cluster_denials = ClusterWatch(mesh.node, kube.node_cache, own.recent)
        self.queries = LiveQueries(
            kube.api, self.service.known, kube.nodes, pod_range, plan, kube.node
        )
        self._ranges = RangeTracker(
            self.service,
            kube,
            mesh,
            ipam,
            attachments,
            host,
            IPv4Network(pod_range, strict=False),
            plan,
        )
        own_pods = self.service.own
        mesh.signals.topology_changed.connect(lambda _: own_pods.mesh_changed(len(mesh.node.peers)))

    async def announce_addresses(self) -> None:
        """Wait until the other nodes know which new addresses of this host are not used by pods."""
        await self._ranges.announce()

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Enforce the policies until cancelled."""
        async with anyio.create_task_group() as tasks:
            self._ranges.update()
            tasks.start_soon(self._ranges.run)
            events = NodeEvents(self._kube.api, self._kube.node)
            stale = partial(self.service.stale_events.run, events, self._kube.node_cache)
            tasks.start_soon(keep_running, "report stale policies as Events", stale)
            tasks.start_soon(self._follow_nodes)
            await tasks.start(self.service.run)
            self._follow_pods()
            tasks.start_soon(
                keep_running, "fetch the denials of other nodes", self.cluster_denials.run
            )
            tasks.start_soon(self._end_connections)
            task_status.started()

    async def view(self) -> PolicyView:
        """Return the state of enforcement, with the extent of audit mode and risky peers."""
        view, rules = await self.service.view(), self.service.denials.enforced.rules
        audit = audit_warnings(rules.modes, rules.namespaces)
        old = self._mesh.legacy_peers() if view.policies and self._plan.prefix else []
        names = [
            format_peer(peer.name, peer.nick) for peer in map(self._mesh.peers.get, old) if peer
        ]
        return replace(view, warnings=(*view.warnings, *audit, *of_old_routers(names)))

    async def verify(self, args: Mapping[str, str]) -> None:
        """Wait until the policies of the pod in these CNI_ARGS are known to be up to date.

        The pod gets its interface only after that (docs/design/cluster.md#new-pods).

        Raises:
            CniError: the policies cannot be verified; the runtime retries.
        """
        if (pod := _pod_of(args)).pod:
            try:
                await self.service.wait_verified(pod)
            except NotEnforcedError as err:
                raise CniError(CniCode.TRY_AGAIN, str(err)) from err

    async def admit(self, request: CniRequest) -> None:
        """Let a new pod start once its rules are enforced.

        Raises:
            CniError: the rules are not enforced on this node; the runtime retries.
        """
        container = request.variables.get("CNI_CONTAINERID", "")
        new = list(map(_attached, self._attachments.registry.by_container.find(container)))
        if not any(each.pod for each in new):
            return
        try:
            await self.service.wait_enforced(new)
            await self._preparing.join(new)
        except (NftError, NotEnforcedError) as err:
            raise CniError(CniCode.TRY_AGAIN, str(err)) from err

    async def _prepare_host(self, pods: list[list[Attached]]) -> None:
        """Delete new pods' conntrack entries, and apply the filter rules of their bridge ports."""
        addresses = [address for pod in pods for each in pod for address in each.addresses]
        await self.service.delete_stale_flows(addresses)
        # Wait for the ports' rules last, because the attach has already begun to apply them.
        await self._host.apply_ports(self._attachments.registry.ports())

    async def _end_connections(self) -> None:
        # Wait for current data before ending any connection. The state that was saved on disk may
        # lack pods, policies and Nodes that allow the connection.
        await self.service.established.wait()
        await self._nodes_listed.wait()
        await self.service.next_round()
        revoker = Revoker(self.service.rounds, self._open_netns)

        async def end_lapsed() -> None:
            await self.service.wait_installed()
            if self.service.rounds.tables.pods:
                await revoker.sweep_after_lapse()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.service.lapses.run, end_lapsed)
            if self._ends_connections:
                self.service.applied.connect(revoker.notify)
                tasks.start_soon(revoker.run)

    def _open_netns(self, address: str) -> Netns | None:
        """Open the network namespace of the container with an address. Blocks."""
        for record in self._attachments.registry.by_ip.find(ip_address(address)):
            if record.netns:
                netns = self._attachments.host.files.netns(record.netns)
                if netns.ident == record.netns_id:
                    return netns
                netns.close()
        return None

    def _follow_pods(self) -> None:
        registry = self._attachments.registry
        attached = {record.key: _attached(record) for record in registry.records}

        def decode(key: Key) -> None:
            if (record := registry.get(*key)) is None:
                del attached[key]
            else:
                attached[key] = _attached(record)

        registry.changed.connect(decode)
        registry.watch(lambda _: self.service.set_attached(attached.values()))

    def _own_host(self) -> Host:
        own = self._kube.node_cache.own
        exposed = tuple(str(each.address.ip) for each in self._host.exposed)
        return () if own is None else _host_of(own)[0], exposed

    async def _follow_nodes(self) -> None:
        """Pass the addresses of changed Nodes to the enforcement, a whole list in one batch."""
        changes: dict[str, Host | None] = {}

        async def apply() -> None:
            # A restore of etcd may bring back Nodes whose addresses were taken over.
            self._ranges.update()
            self.service.change_nodes(changes)
            self._nodes_listed.set()
            changes.clear()

        updates = Reconciler("follow the addresses of Nodes", apply)

        def note(old: ClusterNode | None, new: ClusterNode | None) -> None:
            before, host = (None if each is None else _host_of(each) for each in (old, new))
            if (node := new or old) and host != before:
                changes[node.name] = host
                updates.request()

        self._kube.node_cache.follow(note)
        await updates.run()

    async def has_taken_over(self) -> None:
        """Wait until our policies are enforced, and no controller of Weave Net runs any more."""
        await self.service.established.wait()
        while policy_controller() is not None:  # noqa: ASYNC110  it would put its rules back
            await anyio.sleep(_RETRY_S)


def _host_of(node: ClusterNode) -> Host:
    listed = canonical_addresses([node.address, *node.addresses])
    first = tuple(preferred(listed, each) for each in families_of(listed))
    return first, canonical_addresses(node.bridge_addresses)


def _pod_of(args: Mapping[str, str]) -> PodRef:
    """Return the pod of CNI_ARGS. podman passes only a name, and cri-dockerd no UID."""
    namespace, name = args.get("K8S_POD_NAMESPACE"), args.get("K8S_POD_NAME")
    return PodRef(f"{namespace}/{name}" if namespace and name else "", args.get("K8S_POD_UID", ""))


def _attached(record: Attachment) -> Attached:
    pod, addresses = _pod_of(CniRecord.of(record).pod), (str(each.ip) for each in record.addresses)
    return Attached(record.host_ifname, tuple(addresses), pod.pod, pod.uid)
