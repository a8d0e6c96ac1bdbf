"""The attachment of pods whose address or subnet an annotation chooses.

The ring makes a fixed address unique: the pod's node claims it from its owner, who refuses while it
is in use. Only the pod that has the address's lease may do without the consent of a dead owner.
Kubernetes has one pod of a name at a time, so the pod's predecessor was deleted, and no two nodes
claim the address in this way.

A pod gets the prefix length and the gateway of all pods, whatever its subnet. So the pod network
stays one link, and routes, Services and masquerading need nothing for a subnet.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path
from typing import Final

import anyio

from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import AllocationError, ClaimConflictError, CniError
from weftnet.base.log import kv
from weftnet.cluster.api import Api
from weftnet.cluster.errors import ApiError
from weftnet.cluster.events import PodEvents
from weftnet.cluster.nodes import ClusterNode
from weftnet.cni import fields
from weftnet.cni.codes import Code, invalid
from weftnet.cni.plugin import Attach, Call
from weftnet.containers.records import Attachment
from weftnet.host.address_spec import FixedAddress, FromSubnet
from weftnet.ipam.address import Cidr
from weftnet.ipam.service import IpamService
from weftnet.kube.addressing.annotations import IPS, SUBNET, Annotations, Pod, Rules, spellings
from weftnet.kube.addressing.cache import AnnotationCache

log = logging.getLogger(__name__)

#: The CNI capability by which a runtime passes the annotations of a pod.
_CAPABILITY: Final = "io.kubernetes.cri.pod-annotations"
#: The interface of the pod network; those that Multus adds have other names.
_IFNAME: Final = "eth0"
_HOLD_DOWN_POLL_S: Final = 0.2
_HOLD_DOWN_MAX_S: Final = 10.0


class AnnotatedPods:
    """A :class:`weftnet.cni.plugin.PodAddressing` for the Node ``node``.

    ``nodes`` returns all Nodes. ``directory`` is that of the node's state. The constructor blocks.
    """

    def __init__(
        self,
        api: Api,
        node: str,
        nodes: Callable[[], Iterable[ClusterNode]],
        ipam: IpamService,
        plan: AddressPlan,
        directory: Path,
    ) -> None:
        self._nodes = nodes
        self._ipam = ipam
        self._plan = plan
        self._cache = AnnotationCache(api, node, directory, plan, ipam.allocator.set_reserved)
        self._events = PodEvents(api, node)

    async def run(self) -> None:
        """Watch the annotations until cancelled."""
        await self._cache.run()

    async def __call__(
        self, call: Call, network: IPv4Network | None, attach: Attach
    ) -> Attachment | None:
        """Attach a pod if it or its namespace has an annotation; report a refusal by an Event."""
        args = call.environment.args
        namespace, name = args.get("K8S_POD_NAMESPACE"), args.get("K8S_POD_NAME")
        if not namespace or not name or call.ifname != _IFNAME:
            return None
        key = f"{namespace}/{name}"
        try:
            pod = await self._pod(call, key)
            annotations = await self._cache.namespace(namespace)
        except ApiError as err:
            text = f"the annotations of {key} and of its namespace cannot be read"
            raise CniError(Code.TRY_AGAIN, text, str(err)) from err
        if not pod.annotations and not annotations:
            return None
        try:
            return await self._attach(key, pod, annotations, network, attach)
        except (CniError, AllocationError) as err:
            await self._events.warn(namespace, name, pod.uid, "AddressRefused", str(err))
            raise

    async def _pod(self, call: Call, key: str) -> Pod:
        """Find the pod of a call. One that the API does not show counts as not annotated.

        Raises:
            ApiError: the runtime says that the pod is annotated, and the API does not show it.
        """
        uid = call.environment.args.get("K8S_POD_UID", "")
        if (pod := self._cache.watched_pod(key, uid)) is not None:
            return pod
        passed = fields.table(call.base.raw, "runtimeConfig").get(_CAPABILITY)
        is_annotated = isinstance(passed, dict) and bool(passed.get(IPS) or passed.get(SUBNET))
        if passed is not None and not is_annotated:
            return Pod(uid)
        try:
            pod = await self._cache.request_pod(key, uid)
        except ApiError as err:
            if is_annotated:
                raise
            log.warning("pod starts with unknown annotations", extra=kv(pod=key, err=err))
        if pod is None and is_annotated:
            raise ApiError("the API server does not have this pod")
        return pod or Pod(uid)

    async def _attach(
        self,
        key: str,
        pod: Pod,
        annotations: Annotations,
        network: IPv4Network | None,
        attach: Attach,
    ) -> Attachment:
        if network is None:
            raise invalid(
                f"{IPS} and {SUBNET} cannot be applied",
                "the network configuration names another IPAM plugin, or requests an address",
            )
        subnet = Cidr(int(network.network_address), network.prefixlen)
        namespace = key.partition("/")[0]
        universe, reserved = self._ipam.universe, self._cache.reserved
        rules = Rules(subnet, universe, namespace, annotations, reserved, self._plan)
        chosen = rules.choose(pod)
        if isinstance(chosen, Cidr):
            return await attach(FromSubnet(network, IPv4Network(str(chosen))))
        for addr in chosen:
            try:
                is_dead = await self._check(key, addr)
                spec = FixedAddress(IPv4Interface((addr, network.prefixlen)))
                return await attach(spec, owner_is_dead=is_dead)
            except ClaimConflictError as err:
                cause = str(err)
        what = "the address" if len(chosen) == 1 else f"each of the {len(chosen)} addresses"
        raise CniError(Code.ADDRESS_IN_USE, f"{what} in the annotation {IPS} is taken", cause)

    async def _check(self, key: str, addr: int) -> bool:
        """Check that the pod ``key`` may claim an address; return whether its owner is dead.

        Raises:
            ClaimConflictError: the address is, or may be, in use elsewhere.
        """
        addresses = spellings(addr, self._plan)
        for node in self._nodes():
            for each in addresses:
                if each in node.addresses:
                    raise ClaimConflictError(f"{each} is the address of the Node {node.name}")
        address = addresses[0]
        lease = self._cache.leases.get(addr)
        if lease is not None and lease.excludes(key, time.time()):
            raise ClaimConflictError(f"{address} belongs to the pod {lease.pod}")
        with anyio.move_on_after(_HOLD_DOWN_MAX_S):
            while self._ipam.allocator.address_state(addr).is_held_down:  # noqa: ASYNC110  rare
                await anyio.sleep(_HOLD_DOWN_POLL_S)
        state = self._ipam.allocator.address_state(addr)
        if state.user is not None or state.is_held_down:
            raise ClaimConflictError(f"{address} is in use on {state.user or 'another host'}")
        if (owner := state.unreachable_owner) is None:
            return False
        cause = f"{address} may be in use on {owner or 'a host'}, which is unreachable"
        if lease is None or lease.pod != key or not owner:
            raise ClaimConflictError(f"{cause}; delete its Node if it is gone for good")
        try:
            if await self._cache.is_ready(owner):
                raise ClaimConflictError(f"{cause}, but still Ready")
            for other in await self._cache.holders(addresses):
                if other != key:
                    raise ClaimConflictError(f"{address} belongs to the pod {other}")
        except ApiError as err:
            raise ClaimConflictError(f"{cause}; {err}") from err
        log.warning("address moved from a dead node", extra=kv(pod=key, addr=address, node=owner))
        return True
