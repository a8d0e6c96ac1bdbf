"""This module assembles the control process of a node that runs in a Kubernetes pod.

Only such a node imports this module, so other nodes spend no memory on the code for Kubernetes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import anyio
from msgspec.structs import replace

from weftnet.api.node_view import NodeView, Remedies
from weftnet.base.errors import CniError, ConfigError
from weftnet.base.reconciler import keep_running
from weftnet.base.sdnotify import Notifier
from weftnet.base.standby import report_unready
from weftnet.cni.codes import CniCode
from weftnet.cni.plugin import Call
from weftnet.cni.request import CniRequest
from weftnet.cni.service import CniService
from weftnet.contract.advice import if_gone
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.control import Control, ControlPart
from weftnet.control.membership.mesh_service import MeshService
from weftnet.control.password import GENERATOR
from weftnet.ipam.service import Guard
from weftnet.ipam.status import IpamStatus, WaitReason
from weftnet.kube_api.nodes import FOR_PASSWORD, NO_KEY
from weftnet.kube_pod.addressing.service import AnnotatedPods
from weftnet.kube_pod.host_keys import SETTING, ClusterKeys
from weftnet.kube_pod.key_choice import choose_keys
from weftnet.kube_pod.node_gate import NodeGate
from weftnet.kube_pod.policy import PolicyPart
from weftnet.kube_pod.service import KubeService
from weftnet.kube_pod.settings import KubeSettings
from weftnet.kube_pod.state_guard import StateGuard
from weftnet.kube_pod.stored_settings import StoredSettings
from weftnet.options.node import ControlOptions
from weftnet.options.variables import in_pod_terms
from weftnet.state.key_files import KeyFiles
from weftnet.state.store import StateStore

if TYPE_CHECKING:
    from weftnet.api.app import Services
    from weftnet.control.daemon import MakeControl

#: The advice about a Node that does not respond.
_LOST_NODE: Final = (
    "check that its pod of weave-net runs, and that the nodes' port is open on both hosts: run "
    f"'weft doctor' in both pods; {if_gone('delete its Node')}"
)
#: Remedies that replace the usual ones: a pod has no command line, and its peers are the Nodes.
_REMEDIES: Final = {
    WarningCode.NO_PASSWORD: (
        "to encrypt, run 'kubectl -n kube-system set env daemonset/weave-net -c weave "
        "WEFT_HOST_KEYS=1 WEFT_NO_PASSWORD=0'"
    ),
    WarningCode.PASSWORD_MISMATCH: "give all nodes the same password, by the Secret weave-passwd",
    WarningCode.OLD_PASSWORD: (
        "when all nodes have the new one, remove the key weave-passwd-old from the Secret "
        "weave-passwd; without that key, the old one expires three minutes after the change"
    ),
    WarningCode.PEER_UNREACHABLE: _LOST_NODE,
    WarningCode.NAME_COLLISION: (
        "drain the Node whose disk is a copy, empty /var/lib/weave on its host, and reboot it"
    ),
    WarningCode.OWNER_UNREACHABLE: _LOST_NODE,
    WarningCode.CONNECTION_LIMIT: "raise CONN_LIMIT",
    WarningCode.ADDRESSES_LOW: "delete pods that are not needed, and bring back unreachable Nodes",
    WarningCode.RING_REJECTED: (
        "give all nodes the same IPALLOC_RANGE; a node with other seeds gives its ring up by "
        "itself, once it has been updated and reaches the API server"
    ),
    WarningCode.ADDRESS_CONFLICT: (
        "delete the pod that the warning pods-need-restart names on one of the two nodes; a bridge "
        "gets another address by itself"
    ),
    WarningCode.NO_IPV4_RELAY: "give an updated Node an address of each family",
    WarningCode.OPEN_FILES_LOW: (
        "raise LimitNOFILE of the container runtime, and delete this node's pod of weave-net"
    ),
    WarningCode.WEAK_PASSWORD: (
        f"put one from '{GENERATOR}' into the Secret weave-passwd, and mount that with mode 0400"
    ),
}
#: The causes for which a pod may wait indefinitely for an address, each with its remedy.
_BLOCKED: Final = {
    WaitReason.UNREACHABLE_PEER: (
        "the addresses that they need belong to unreachable nodes",
        f"for each that 'weft status ipam' lists, {_LOST_NODE}",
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


class KubeControl(Control):
    """A node that also watches the cluster, and may enforce its network policies."""

    remedies = PodRemedies()

    @classmethod
    def prepare(cls, options: ControlOptions) -> MakeControl:
        """Ask the cluster about the stored state and about keys; return what makes the node.

        This blocks, and starts event loops. Raises WeftError.
        """
        settings = KubeSettings.of(os.environ, options)
        guard = StateGuard(options, settings)
        return partial(cls, settings, guard, has_keys=choose_keys(options, settings))

    def __init__(
        self,
        settings: KubeSettings,
        guard: StateGuard,
        options: ControlOptions,
        resources: contextlib.ExitStack,
        *,
        has_keys: bool,
    ) -> None:
        self._networks = settings.networks
        self._guard = guard
        self._exposes = settings.expose
        copy = Path(f"{options.control_socket}.passwords")
        self._stored = StoredSettings(os.environ, copy, has_keys=options.host_keys)
        options = dataclasses.replace(options, host_keys=has_keys)
        super().__init__(options, resources)
        mesh, host = self.mesh, self.host
        mesh.node.describe(node=settings.node[:253])
        keys = self._members if isinstance(self._members, ClusterKeys) else None
        self._kube = KubeService(
            options,
            mesh,
            self.ipam,
            self.plan,
            host,
            self.containers,
            self.cni_problem,
            self.bridge_mtu,
            self.observe,
            self._store,
            host_key=self._without_key if keys is None else keys.annotation,
            denials_key=self._denials_key,
        )
        if keys is not None:
            keys.follow(self._kube.api, self._kube.node_cache, settings.namespace)
        self._gate: NodeGate | None = None
        if mesh.node.options.password is None:
            self._gate = NodeGate(settings, mesh.node, self._store, self._kube.node_cache)
            mesh.node.restrict(self._gate)
        self._policy: PolicyPart | None = None
        if host.settings.filters_packets and not options.expect_npc:
            self._policy = PolicyPart(
                options, self._kube, mesh, self.containers.attachments, host, self.ipam
            )
        self._annotated: AnnotatedPods | None = None
        if self.ipam is not None:
            kube, state = self._kube, Path(options.db_prefix).parent
            self._annotated = AnnotatedPods(
                kube.api,
                kube.node_cache,
                mesh,
                self.ipam,
                self.containers.attachments,
                self.plan,
                state,
            )

    def _open_members(
        self, options: ControlOptions, mesh: MeshService, store: StateStore
    ) -> ClusterKeys | None:
        if options.host_keys:
            return ClusterKeys(mesh, store, options.db_prefix, self._owner_names)
        if store.setting(SETTING) is not None:
            # A failed removal is harmless, because a key file is never used without the setting.
            with contextlib.suppress(ConfigError):
                KeyFiles(options.db_prefix).remove()
            store.set_or_defer(SETTING, None)
        return None

    def _without_key(self) -> str:
        """Return the annotation by which the node gives its key up; "" unless it was told to."""
        own = self.mesh.node.options
        if own.password is not None:
            return f"{own.name} {NO_KEY} {FOR_PASSWORD}"
        return f"{own.name} {NO_KEY}" if self.options.no_password else ""

    def parts(self, api: ControlPart) -> list[ControlPart]:
        """List the tasks that every node has, followed by those for Kubernetes."""
        cluster = [] if self._guard.is_suspicious else [ControlPart(self._kube.run)]
        if self._annotated is not None:
            cluster.append(ControlPart(self._annotated.run))
        cluster += [] if self._gate is None else [ControlPart(self._gate.run)]
        cluster.append(ControlPart(partial(self._stored.run, self.mesh.change_password)))
        guard = partial(self._guard.run, self._store)
        cluster.append(ControlPart(partial(keep_running, "confirm the owner of its state", guard)))
        return [*super().parts(api), *cluster]

    def services(self) -> Services:
        """Return the services of this node, with network policy."""
        services = super().services()._replace(of_pod=self._exposes)
        if self._policy is None:
            return services
        from weftnet.api.policy import DenialAccess

        part = self._policy
        return services._replace(
            policy=part.service,
            denials=DenialAccess(part.service.denials, part.cluster_denials),
            policy_queries=part.queries,
        )

    async def observe(self, macs_max: int) -> NodeView:
        """Gather the node's state, with that of the cluster and of network policy."""
        view = await super().observe(macs_max)
        cluster = (*self._guard.warnings(), *self._kube.warnings(), *self._stored.warnings)
        policy = None if self._policy is None else await self._policy.view()
        view = replace(view, mesh_warnings=(*view.mesh_warnings, *cluster), policy=policy)
        return view if self._gate is None else self._gate.describe(view)

    def _allocation_guard(self) -> Guard:
        return self._protect_leases

    async def _protect_leases(self, addr: int | None) -> None:
        if self._annotated is not None:
            await self._annotated.guard(addr)

    async def _announce_addresses(self) -> None:
        if self._policy is None:
            await super()._announce_addresses()
        else:
            await self._policy.announce_addresses()

    def _denials_key(self) -> str:
        return "" if self._policy is None else self._policy.cluster_denials.key

    def _container_mtu(self) -> int:
        return (self._kube.pod_mtu() or self.bridge_mtu()) if self._kube.knows_mtus else 0

    def _mesh_part(self) -> ControlPart:
        return ControlPart(self._join_later) if self._guard.is_suspicious else super()._mesh_part()

    async def _join_later(self) -> None:
        """Join mesh and cluster once the API server confirms that the stored state is this node's.

        Until then, the state directory may be that of another cluster, or a copy from another Node.
        """
        for warning in self._guard.warnings():
            report_unready(Notifier(), warning.text)
        await self._guard.wait_confirmed()
        async with anyio.create_task_group() as tasks:
            await tasks.start(self.mesh.run)
            await self._kube.run()

    def _policy_parts(self) -> list[ControlPart]:
        if self._policy is None:
            return super()._policy_parts()
        return [
            ControlPart(self._policy.run, awaited=True),
            ControlPart(partial(self._replace_weave_net, self._policy.has_taken_over)),
        ]

    def _make_cni(self) -> CniService:
        return self._cni_service(
            self._networks, self._kube.pod_mtu, self._admit, self._annotated, self._require_serving
        )

    async def _require_serving(self, call: Call) -> None:
        for warning in self._guard.warnings():
            raise CniError(CniCode.TRY_AGAIN, warning.text)
        await self._kube.admit()
        if self._policy is not None:
            await self._policy.verify(call.environment.args)

    async def _admit(self, request: CniRequest) -> None:
        if self._policy is not None:
            await self._policy.admit(request)
