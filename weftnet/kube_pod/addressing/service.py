"""This module attaches pods whose address or subnet is chosen by an annotation.

A Kubernetes Lease that is named after the address makes the address unique. Such a pod can
therefore start even while the address's owner in the IPAM ring is down.

Whatever its subnet, a pod gets the prefix length and the gateway that all pods have. The pod
network thus stays one link, and routes, Services and masquerading need no change for a subnet.
"""

from __future__ import annotations

import logging
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path
from typing import Final

import anyio

from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import (
    AllocationError,
    ClaimConflictError,
    CniError,
    NoAddressError,
    PoolExhaustedError,
)
from weftnet.base.log import kv
from weftnet.cni import fields
from weftnet.cni.codes import CniCode, invalid
from weftnet.cni.plugin import Attach, Call
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment
from weftnet.control.membership.mesh_service import MeshService
from weftnet.host.address_spec import FixedAddress
from weftnet.ipam.address import Cidr
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.service import IpamService
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.events import PodEvents
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_api.nodes import ClusterNode
from weftnet.kube_pod.addressing.annotations import IPS, SUBNET, Annotations, Pod, Rules, spellings
from weftnet.kube_pod.addressing.cache import BRIEF_S, AnnotationCache
from weftnet.kube_pod.addressing.keeper import IFNAME, LeaseKeeper
from weftnet.kube_pod.addressing.owners import Owners
from weftnet.kube_pod.addressing.search import Parts, Search

log = logging.getLogger(__name__)

#: The CNI capability by which a runtime passes the annotations of a pod.
_CAPABILITY: Final = "io.kubernetes.cri.pod-annotations"


class AnnotatedPods:
    """The :class:`weftnet.cni.plugin.PodAddressing` that follows annotations.

    ``directory`` is the directory of the node's state. The constructor blocks.
    """

    def __init__(
        self,
        api: Api,
        nodes: NodeCache,
        mesh: MeshService,
        ipam: IpamService,
        attachments: Attachments,
        plan: AddressPlan,
        directory: Path,
    ) -> None:
        self._ipam = ipam
        self._plan = plan
        cache = self._cache = AnnotationCache(
            api, nodes.name, directory, plan, cidr_of(ipam.default_subnet).range
        )
        owners = self._owners = Owners(mesh.node, ipam, cache)
        keeper = self._keeper = LeaseKeeper(api, nodes, cache, owners, ipam, attachments, plan)
        self._node_addresses: dict[str, list[str]] = {}
        self._parts = Parts(nodes, cache, owners, keeper, ipam, plan, self._node_addresses)
        self._events = PodEvents(api, nodes.name)
        self._has_waited = False
        nodes.follow(self._node_changed)
        mesh.signals.directory_changed.connect(owners.records_changed)

    async def run(self) -> None:
        """Watch the annotations and keep the Leases until cancelled."""
        async with anyio.create_task_group() as tasks:
            for part in (self._cache, self._owners, self._keeper):
                tasks.start_soon(part.run)
            await self._await_watches()

    def _node_changed(self, old: ClusterNode | None, new: ClusterNode | None) -> None:
        if old is not None:
            for each in {*old.addresses, *old.bridge_addresses}:
                self._node_addresses[each].remove(old.name)
                if not self._node_addresses[each]:
                    del self._node_addresses[each]
        if new is not None:
            for each in {*new.addresses, *new.bridge_addresses}:
                self._node_addresses.setdefault(each, []).append(new.name)

    async def _await_watches(self) -> None:
        """After the start, wait briefly to learn which addresses are already leased."""
        if not self._has_waited:
            with anyio.move_on_after(BRIEF_S):
                await self._cache.synced.wait()
            self._has_waited = True

    async def guard(self, addr: int | None) -> None:
        """Refuse a leased address that IPAM is about to give out, such as a requested one."""
        await self._await_watches()
        if addr is None or addr in self._keeper.taking:
            return
        if any(one.contains(addr) for one in self._cache.skipped):
            address = spellings(addr, self._plan)[0]
            try:
                claim = await self._keeper.get(addr)
            except ApiError as err:
                raise NoAddressError(f"the Lease of {address} cannot be read: {err}") from err
            if claim is not None and claim.node:
                raise ClaimConflictError(f"address {address} belongs to the pod {claim.pod}")

    async def __call__(
        self, call: Call, network: IPv4Network | None, attach: Attach
    ) -> Attachment | None:
        """Attach a pod if it or its namespace has an annotation; report a refusal by an Event."""
        args = call.environment.args
        namespace, name = args.get("K8S_POD_NAMESPACE"), args.get("K8S_POD_NAME")
        if not namespace or not name or call.ifname != IFNAME:
            return None
        key = f"{namespace}/{name}"
        try:
            pod = await self._pod(call, key)
            annotations = await self._cache.namespace(namespace)
        except ApiError as err:
            text = f"the annotations of {key} and of its namespace cannot be read"
            raise CniError(CniCode.TRY_AGAIN, text, str(err)) from err
        if not pod.annotations and not annotations:
            return None
        try:
            return await self._attach(call, key, pod, annotations, network, attach)
        except (CniError, AllocationError) as err:
            await self._events.warn(namespace, name, pod.uid, "AddressRefused", str(err))
            raise

    async def _pod(self, call: Call, key: str) -> Pod:
        """Find the pod of a call. One that the API does not show counts as not annotated.

        Raises:
            ApiError: the pod seems to be annotated, and the API does not show it.
        """
        uid = call.environment.args.get("K8S_POD_UID", "")
        # without a UID, the watch may show an earlier pod of that name
        if (watched := self._cache.watched_pod(key, uid)) is not None and uid:
            return watched
        passed = fields.table(call.base.raw, "runtimeConfig").get(_CAPABILITY)
        is_annotated = isinstance(passed, dict) and bool(passed.get(IPS) or passed.get(SUBNET))
        if passed is not None and not is_annotated:
            return Pod(uid)
        is_needed = is_annotated or bool(watched and watched.annotations)
        try:
            pod = await self._cache.request_pod(key, uid, is_needed=is_needed)
        except ApiError as err:
            if is_needed:
                raise
            log.warning("pod starts with unknown annotations", extra=kv(pod=key, err=err))
            return Pod(uid)
        if pod is None and is_annotated:
            raise ApiError("the API server does not have this pod")
        return pod or Pod(uid)

    async def _attach(
        self,
        call: Call,
        key: str,
        pod: Pod,
        annotations: Annotations,
        network: IPv4Network | None,
        attach: Attach,
    ) -> Attachment | None:
        if network is None:
            raise invalid(
                f"{IPS} and {SUBNET} cannot be applied",
                "the network configuration names another IPAM plugin, or requests an address",
            )
        subnet = Cidr(int(network.network_address), network.prefixlen)
        namespace = key.partition("/")[0]
        universe, reserved = cidr_of(self._ipam.universe), self._cache.reserved
        rules = Rules(subnet, universe, namespace, annotations, reserved, self._plan)
        chosen = rules.choose(pod)
        if isinstance(chosen, Cidr) and chosen.range.covers(
            cidr_of(self._ipam.default_subnet).range
        ):
            return None
        try:
            return await self._lease(call, key, pod, chosen, network, attach)
        except ClaimConflictError as err:
            if isinstance(chosen, Cidr):
                shown = self._plan.networks(IPv4Network(str(chosen)))[0]
                raise PoolExhaustedError(f"no address of {shown} is free: {err}") from err
            what = "the address" if len(chosen) == 1 else f"each of the {len(chosen)} addresses"
            text = f"{what} in the annotation {IPS} is taken"
            raise CniError(CniCode.ADDRESS_IN_USE, text, str(err)) from err

    async def _lease(
        self,
        call: Call,
        key: str,
        pod: Pod,
        chosen: Cidr | list[int],
        network: IPv4Network,
        attach: Attach,
    ) -> Attachment:
        """Attach a pod with one of the chosen addresses; ClaimConflictError if all are taken."""

        async def attach_at(addr: int) -> Attachment:
            return await attach(FixedAddress(IPv4Interface((addr, network.prefixlen))))

        pool = range(*chosen.host_range) if isinstance(chosen, Cidr) else chosen
        for held in self._ipam.held(call.container_id):
            if held.addr in pool:  # a repeated ADD
                return await attach_at(held.addr)
        nested = RangeSet()
        if isinstance(chosen, Cidr):
            nested = self._cache.reservations.skipped_in(chosen.range)
        await self._await_watches()
        await self._ipam.prime(BRIEF_S)
        try:
            return await Search(self._parts, key, pod, pool, attach_at).run(nested)
        except ApiError as err:
            raise CniError(CniCode.TRY_AGAIN, "no address can be leased", str(err)) from err
