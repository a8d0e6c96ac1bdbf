"""This module keeps the Leases of pods' addresses in step with the pods that use them.

It updates this node's Leases, and marks as vacant the Leases that other nodes have abandoned.
:mod:`weftnet.kube_pod.addressing.claims` explains the Leases, and its class ``Claim`` is a Lease's
content. A *holding* is a leased address that a pod of this node uses. A *claim in the ring* is a
request for one address to the peer that owns it in the IPAM ring.

CNI DEL, garbage collection and recovery free only the allocation, not the Lease. The keeper
compares allocations and Leases, so a crash or an outage of the API server only delays a release.

Ref: docs/design/cluster.md#release.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

import anyio
from msgspec.structs import replace

from weftnet.base.address_plan import AddressPlan
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.trigger import Trigger
from weftnet.cni.cni_record import CniRecord
from weftnet.containers.attachments import Attachments
from weftnet.ipam.address import Range, format_address
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import IpamChange
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import BACKOFF_S, ApiError
from weftnet.kube_api.leases import PATH, Leases
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_api.store import ApiSource, ApiStore
from weftnet.kube_api.watching import reflect
from weftnet.kube_pod.addressing import claims
from weftnet.kube_pod.addressing.annotations import asks_for, fixed_address
from weftnet.kube_pod.addressing.cache import AnnotationCache, Holding
from weftnet.kube_pod.addressing.claims import Claim
from weftnet.kube_pod.addressing.owners import Owners

log = logging.getLogger(__name__)

#: The interface of the pod network; those that Multus adds have other names.
IFNAME: Final = "eth0"
#: Interval between checks of a conflict, or of a holding that its ring owner has not confirmed.
_RECHECK_S: Final = 5.0
#: The interval at which one node of the cluster reads all Leases.
_SWEEP_S: Final = 900.0


class LeaseKeeper:
    """The Leases of addresses, as one node reads and writes them. Requests raise ApiError."""

    def __init__(
        self,
        api: Api,
        nodes: NodeCache,
        cache: AnnotationCache,
        owners: Owners,
        ipam: IpamService,
        attachments: Attachments,
        plan: AddressPlan,
    ) -> None:
        self._api, self._nodes, self._cache, self._owners = api, nodes, cache, owners
        self._ipam, self._attachments, self._plan = ipam, attachments, plan
        self._leases = Leases(api)
        self._holdings = cache.holdings
        own = ApiSource(PATH, labels=claims.of_peer(owners.peer), cached=True)
        self._own = ApiStore(own, claims.read_claim)
        #: The addresses that CNI ADDs are taking. True means that no claim in the ring is needed.
        self.taking: dict[int, bool] = {}
        #: The holdings whose Lease another pod has.
        self._rivalled: set[int] = set()
        #: The holdings whose address its owner in the ring has also allocated.
        self._denied: set[int] = set()
        #: The label selectors of other nodes' Leases that are to be checked for abandonment.
        self._to_sweep: set[str] = set()
        self._unconfirmed = Trigger()
        self._wait_s: float | None = None
        self._next_sweep = math.inf
        self._rounds = Reconciler(
            "update the Leases of addresses",
            self._round,
            interval_s=lambda: self._wait_s,
            retry_s=BACKOFF_S,
            expected=(ApiError,),
        )
        self._sweeps = Reconciler(
            "check the Leases of other nodes",
            self._sweep_due,
            interval_s=lambda: self._next_sweep - anyio.current_time(),
            retry_s=(BACKOFF_S[1], BACKOFF_S[1]),
            expected=(ApiError,),
        )
        ipam.committed.connect(self._committed)
        ipam.peer_removed.connect(self._peer_removed)
        cache.pods_changed.connect(self._rounds.request)
        cache.range_released.connect(self._range_released)
        owners.peers_changed.connect(self._peers_changed)
        self.update()

    async def run(self) -> None:
        """Reconcile until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(reflect, self._api, self._own, self._rounds.request)
            tasks.start_soon(keep_running, "confirm leased addresses", self._confirm)
            await self._cache.synced.wait()
            self._next_sweep = anyio.current_time() + _SWEEP_S
            tasks.start_soon(self._sweeps.run)
            await self._rounds.run(at_once=True)

    async def _round(self) -> None:
        self._wait_s = await self._reconcile()

    # --- requests --------------------------------------------------------------------------------

    async def get(self, addr: int) -> Claim | None:
        """Request the Lease of an address."""
        lease = await self._leases.get(claims.name_of(addr))
        return None if lease is None else Claim.of(lease)

    async def select(self, labels: str) -> AsyncIterator[list[Claim]]:
        """Request the Leases that match a label selector, page by page."""
        async for page in self._leases.pages(labels):
            yield list(filter(None, map(Claim.of, page)))

    async def write(self, claim: Claim, before: Claim | None) -> Claim | None:
        """Replace the Lease ``before``, or create one; return None if another node was faster."""
        version = ("", "") if before is None else before.version
        claim = replace(claim, version=version, is_reserved=self._cache.is_reserved(claim.addr))
        lease = await self._leases.write(claim.lease())
        return None if lease is None else Claim.of(lease)

    async def delete(self, claim: Claim) -> None:
        """Delete a Lease, unless it has changed."""
        await self._leases.delete(claim.lease())

    def claim_for(self, addr: int, pod: str, uid: str, *, is_fixed: bool) -> Claim:
        """Return this node's claim for a pod."""
        return Claim(
            addr, self._owners.peer, self._nodes.name, pod, uid, is_fixed, since=time.time()
        )

    def is_ours(self, claim: Claim) -> bool:
        """Return whether this host holds a Lease, even under an earlier Node or peer name."""
        return claim.node == self._nodes.name or bool(
            claim.node and claim.peer == self._owners.peer
        )

    def may_be_abandoned(self, claim: Claim) -> bool:
        """Return whether the watch of Nodes suggests that a Lease's holder cannot release it."""
        node = self._nodes.nodes.get(claim.node)
        return node is None or node.is_down or node.is_legacy or node.peer != str(claim.peer)

    async def why_held(self, claim: Claim) -> str | None:
        """Return None if no pod can still be using a Lease's address, and otherwise a reason.

        The reason is "" if the Lease's pod simply still exists.
        """
        if self.is_ours(claim):
            return None if self._ipam.holder(claim.addr) is None else ""
        is_up = self._owners.is_reachable(claim.peer)
        # Request the Node from the API server. After an outage of this host, both our watch and our
        # IPAM ring may lack nodes that have joined meanwhile.
        node = await self._cache.request_node(claim.node)
        if node is None and self._nodes.own is not None and not is_up:
            peer = int(claim.peer)
            if all(entry.peer != peer for entry in self._ipam.durable_ring):
                return None  # the holder's ranges have been taken over
        if await self._cache.request_pod(claim.pod, claim.uid) is not None:
            return ""
        if node is not None and node.peer not in ("", str(claim.peer)) and not is_up:
            return None  # the host was reinstalled, and has a new peer name
        if is_up:
            # A holder that was rolled back to Weave Net never releases a Lease. Its Lease may be
            # taken, because the IPAM ring still protects the addresses that it uses.
            is_old = node is not None and node.is_legacy and not self._owners.has_leases(claim.peer)
            return None if is_old else f"{claim.node} has not released it yet"
        return f"{claim.node} is unreachable, but still Ready" if node and node.is_ready else None

    async def is_awaited(self, claim: Claim) -> bool:
        """Ask the API whether a new pod with the name in the Lease waits for this fixed address."""
        pod = await self._cache.request_pod(claim.pod) if claim.is_fixed else None
        return pod is not None and fixed_address(pod, self._plan) == claim.addr

    # --- this node's Leases ----------------------------------------------------------------------

    def update(self) -> None:
        """Follow a change of the holdings or of ``taking``."""
        for addr, holding in list(self._holdings.items()):
            if self._ipam.holder(addr) != holding.ident:
                del self._holdings[addr]
        self._rivalled &= self._holdings.keys()
        self._denied &= self._holdings.keys()
        self._peers_changed()
        self._cache.save_soon()
        self._rounds.request()

    def _committed(self, change: IpamChange) -> None:
        if change.addrs_gone and (self._holdings or self._own.items):
            self.update()

    def _peers_changed(self) -> None:
        self._set_leased()
        self._unconfirmed.set()

    def _set_leased(self) -> None:
        """Pass the leased addresses to IPAM, and say which of them must be claimed in the ring.

        A claim is needed only to protect the address from peers that ignore Leases, or to report a
        conflict.
        """
        leased = [*self._holdings, *(addr for addr, is_free in self.taking.items() if is_free)]
        contested = self._rivalled | self._denied
        self._ipam.set_leased({addr: self._owners.is_mixed or addr in contested for addr in leased})

    async def _reconcile(self) -> float:
        """Update this node's Leases to match its pods; return the seconds until the next round."""
        if not self._own.synced:
            return math.inf
        self._adopt()
        await self._inherit()
        watched = {each.addr: each for each in self._own.items.values()}
        addresses = [*watched.keys() | self._holdings.keys()]
        random.shuffle(addresses)  # a Lease that keeps failing must not always block the same ones
        for addr in addresses:
            claim = watched.get(addr)
            if addr in self.taking:
                continue
            if (holding := self._holdings.get(addr)) is not None:
                if not self._is_current(claim, holding) or addr in self._rivalled:
                    await self._restore(addr, holding)
            elif claim is not None:
                await self._expire(claim)
        for claim in claims.surplus(watched.values()):
            await self.delete(claim)
        due = [each.expires - time.time() for each in watched.values() if not each.node]
        return max(1.0, min([_RECHECK_S if self._rivalled else math.inf, *due]))

    def _adopt(self) -> None:
        """Turn annotated addresses that running pods have without a Lease into holdings."""
        network = cidr_of(self._ipam.default_subnet).range
        for record in self._attachments.registry.records:
            named = self._cache.watched_pod(record.label, "")
            if named is None or not (named.annotations or self._cache.reserved):
                continue
            uid = CniRecord.of(record).pod.get("K8S_POD_UID", "")
            if record.ifname != IFNAME or not (pod := self._cache.watched_pod(record.label, uid)):
                continue
            for addr, _ in self._ipam.held(record.ident):
                is_new = addr not in self._holdings and addr not in self.taking
                if not is_new or not cidr_of(self._ipam.universe).range.contains(addr):
                    continue
                if self._cache.is_reserved(addr) or asks_for(pod, addr, network, self._plan):
                    is_fixed = fixed_address(pod, self._plan) == addr
                    holding = Holding(record.ident, record.label, uid, is_fixed, is_confirmed=False)
                    self._holdings[addr] = holding
                    self.update()

    async def _inherit(self) -> None:
        """Create the vacant Leases of fixed addresses that were last used here without a Lease."""
        for addr, kept in list(self._cache.inherited.items()):
            if self._ipam.owns(addr) and self._ipam.holder(addr) is None:
                claim = self.claim_for(addr, kept.pod, "", is_fixed=True)
                await self.write(claim.vacated(kept.vacant_since or claim.since), None)
            del self._cache.inherited[addr]

    def _is_current(self, claim: Claim | None, holding: Holding) -> bool:
        return (
            claim is not None
            and (claim.node, claim.peer) == (self._nodes.name, self._owners.peer)
            and (claim.uid, claim.is_fixed) == (holding.uid, holding.is_fixed)
            and claim.is_reserved == self._cache.is_reserved(claim.addr)
        )

    async def _restore(self, addr: int, holding: Holding) -> None:
        """Write the Lease of a holding; detach a deleted pod that has lost its Lease."""
        claim, is_rivalled = await self.get(addr), False
        fields = kv(pod=holding.pod, addr=format_address(addr))
        if claim is None or not self.is_ours(claim):
            if await self._cache.request_pod(holding.pod, holding.uid) is None:
                log.warning("a deleted pod has lost its address, and is detached", extra=fields)
                container = holding.ident.removesuffix(f":{IFNAME}")
                await self._attachments.detach(container, IFNAME, everything=True)
                return
            is_rivalled = bool(claim and claim.node and await self.why_held(claim) is not None)
        if self._ipam.holder(addr) != holding.ident:
            return
        if is_rivalled != (addr in self._rivalled):
            if is_rivalled:
                log.warning("another pod has the Lease of an address in use", extra=fields)
            self._rivalled ^= {addr}
            self._set_leased()
        if not is_rivalled and not self._is_current(claim, holding):
            wanted = self.claim_for(addr, holding.pod, holding.uid, is_fixed=holding.is_fixed)
            if await self.write(wanted, claim) is None:
                raise ApiError(f"another client has written the Lease {claims.name_of(addr)}")

    async def _expire(self, claim: Claim) -> None:
        """Vacate a Lease that no pod uses, delete one whose time is up, or correct its labels."""
        now = time.time()
        if not claim.node and claim.expires <= now:
            if await self.is_awaited(claim):
                await self.write(claim.vacated(now), claim)
            else:
                await self.delete(claim)
        elif (
            claim.node
            and (self.is_ours(claim) or self.may_be_abandoned(claim))
            and await self.why_held(claim) is None
        ):
            # Label the Lease with our peer name, so that we watch it and delete it when it expires.
            await self.write(replace(claim.vacated(now), peer=self._owners.peer), claim)
        elif claim.is_reserved and not self._cache.is_reserved(claim.addr):
            await self.write(claim, claim)

    async def _confirm(self) -> None:
        """Notify the owners in the ring that were down when this node leased their addresses."""

        async def confirm(owner: PeerName, addr: int, holding: Holding) -> None:
            response = await self._owners.query(owner, addr)
            if response is None or self._holdings.get(addr) != holding:
                return
            if addr in response.used and owner != self._owners.peer:
                self._denied.add(addr)
            elif response.is_certain:
                self._denied.discard(addr)
                self._holdings[addr] = replace(holding, is_confirmed=True)
                self._cache.save_soon()
            self._set_leased()

        while True:
            waiting = [each for each in self._holdings.items() if not each[1].is_confirmed]
            async with anyio.create_task_group() as tasks:
                for addr, holding in waiting if self._ipam.has_ring else ():
                    owner = PeerName.from_int(self._owners.state_of(addr).owner)
                    if self._owners.has_leases(owner):
                        tasks.start_soon(confirm, owner, addr, holding)
            await self._unconfirmed.wait(_RECHECK_S if waiting else None)

    # --- the Leases of nodes that are down -------------------------------------------------------

    def _peer_removed(self, name: str) -> None:
        labels = claims.BLOCK
        with suppress(ValueError):  # if the name is a nickname, check all Leases
            labels = claims.of_peer(PeerName.parse(name))
        self._to_sweep.add(labels)
        self._sweeps.request()

    def _range_released(self, released: Range) -> None:
        if self._owners.is_first():
            self._to_sweep.add(claims.around([*range(*released, 256), released.end - 1]))
            self._sweeps.request()

    async def _sweep_due(self) -> None:
        if anyio.current_time() >= self._next_sweep:
            self._next_sweep = anyio.current_time() + _SWEEP_S
            if self._owners.is_first():
                self._to_sweep.add(claims.BLOCK)
        while self._to_sweep:
            try:
                await self._sweep(labels := self._to_sweep.pop())
            except Exception:
                self._to_sweep.add(labels)
                raise

    async def _sweep(self, labels: str) -> None:
        vacant: list[Claim] = []
        async for page in self.select(labels):
            vacant += (claim for claim in page if not claim.node)
            for claim in page:
                if claim.peer != self._owners.peer and claim.addr not in self.taking:
                    await self._expire(claim)
        for claim in claims.surplus(vacant):
            await self.delete(claim)
