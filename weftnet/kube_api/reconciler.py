"""This module executes the steps of :mod:`weftnet.kube_api.planner` against the API server.

The steps seed the IPAM ring, and take over the addresses of removed peers. A successful write of
the ConfigMap decides which node seeds, and which node takes over a peer that the ConfigMap lists.
Taking over an unlisted peer needs a Lease, which exists only during that work.

All nodes notice the same work at the same time. Each node first waits for a random time that grows
with the size of the mesh, and most nodes then find that the work is done.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Awaitable
from typing import Final, Protocol

import anyio
from msgspec.structs import replace

from weftnet.base.backoff import Backoff
from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.base.timer_scale import scaled
from weftnet.contract.warnings import NodeWarning
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import BACKOFF_S, CONFLICT, NOT_FOUND, ApiError
from weftnet.kube_api.events import NodeEvents
from weftnet.kube_api.leases import Lease, Leases
from weftnet.kube_api.members import Members
from weftnet.kube_api.node_cache import NodeCache, request_node
from weftnet.kube_api.nodes import ClusterNode
from weftnet.kube_api.peer_list import NAME, Member, PeerList
from weftnet.kube_api.planner import LISTED_MAX, LocalPeer, Planner, SeedRing, Step, TakeOver, Write

log = logging.getLogger(__name__)

LEASE: Final = "weft-ring"
#: A Lease counts as free after this time without a change. Its holder renews it before each step.
LEASE_S: Final = scaled(30.0)
#: The mean time between two nodes' attempts at the same work. A node's random delay is at most this
#: time multiplied by the number of peers.
_TURN_S: Final = 0.2
#: Interval at which the ConfigMap is read while others may change it; longer in a large cluster.
_RESYNC_S: Final = scaled(60.0)
#: The same interval while the cluster has two different rings.
_SPLIT_RESYNC_S: Final = scaled(5.0)
_NODES_PER_RESYNC: Final = 200
#: Interval of the local checks (no API request) while the node has no ring or a peer is gone.
_WAITING_S: Final = 1.0
#: How long a node that had pods at its start makes new pods wait for the API's first response.
_HANG_S: Final = 2.0
#: Maximum number of consecutive steps; more would mean that another program reverts them.
_STEPS_MAX: Final = 100
_MAPS: Final = "/api/v1/namespaces/{}/configmaps"


async def request_peer_list(api: Api, namespace: str) -> PeerList:
    """Request the ConfigMap, which may not exist. Raises ApiError."""
    try:
        return PeerList.read(await api.request("GET", f"{_MAPS.format(namespace)}/{NAME}"))
    except ApiError as err:
        if err.status != NOT_FOUND:
            raise
        return PeerList()


class LocalNode(LocalPeer, Protocol):
    """This host's peer and its addresses."""

    @property
    def peer(self) -> str:
        """The name of this host's peer in the mesh."""

    def count_peers(self) -> int:
        """Return the number of peers in the mesh."""

    def load_members(self) -> list[Member]:
        """Return the members that the last run has stored."""

    async def store_members(self, members: list[Member]) -> None:
        """Store the members for the next run."""

    def seed_ring(self) -> None:
        """Initialise the ring with this peer as the owner of the whole range."""

    def prescribe_ring(self, name: str) -> None:
        """Make this peer give up any ring other than the one called ``name``; "" lifts the rule."""

    def is_thin_with(self, nodes: int) -> bool:
        """Return whether the mesh is thin, or would be thin with this number of nodes."""

    def failing_peers(self) -> frozenset[str]:
        """Return the IP addresses whose last connection attempt has failed."""

    async def connect(self, peers: list[str]) -> None:
        """Replace the targets with these peers.

        Waits, with a timeout, for the first connection attempt to each peer.

        Raises:
            WeftError: the peers cannot be changed now.
        """

    async def forget_own(self, ips: set[str]) -> None:
        """Stop dialling the configured peers that have only these addresses of this host."""

    async def take_over(self, peer: str) -> int:
        """Take over the addresses of a removed peer; return their number.

        Raises:
            TakeOverRefusedError: the peer is reachable.
            AllocationError: the addresses cannot be taken over now.
        """

    def warnings(self) -> Awaitable[list[NodeWarning]]:
        """Return the warnings that are worth an Event."""


class RingKeeper:
    """The task that seeds the ring, takes over removed peers' addresses, and keeps the ConfigMap.

    ``namespace`` is that of the ConfigMap. ``may_seed`` is explained at :class:`Planner`.
    """

    def __init__(
        self,
        api: Api,
        namespace: str,
        node_cache: NodeCache,
        local: LocalNode,
        events: NodeEvents,
        rng: random.Random,
        *,
        may_seed: bool,
    ) -> None:
        self._api = api
        self._namespace = namespace
        self._node_cache = node_cache
        self._changed = node_cache.subscribe()
        self._local = local
        self._events = events
        self._rng = rng
        self.members = Members(local.peer, node_cache.name, node_cache.nodes, local.load_members())
        self._planner = Planner(self.members, local, may_seed=may_seed)
        self._leases = Leases(api)
        #: The Lease as we last saw it, and the time since which we have seen it unchanged.
        self._lease, self._lease_since = Lease(LEASE), 0.0
        #: When the ConfigMap was read; None before the first time.
        self.read_at: float | None = None
        self._is_stale = True
        self._may_act = self._had_pods = False
        self._hangs_at = math.inf
        #: The last failure; "" after a success.
        self.problem = ""
        node_cache.follow(self._node_changed)

    def _node_changed(self, old: ClusterNode | None, new: ClusterNode | None) -> None:
        members, node = self.members, new or old
        assert node is not None
        members.node_changed(node.name)
        # Peers that must be listed reread the ConfigMap when a Node is added or deleted. That way
        # they also notice if someone has emptied the ConfigMap.
        is_listed = len(members.nodes) <= LISTED_MAX or members.listed.seed == members.peer
        self._is_stale |= node.is_legacy or (is_listed and not (old and new))

    def ring_problem(self) -> str:
        """Return why this peer's ring differs, or may differ, from the cluster's; else "".

        If a node finds pods at its start, it has already used its ring since the host's boot. Such
        a node keeps setting up new pods while the API fails, although its ring is unconfirmed.
        """
        ours, cache = self._local.ring(), self._node_cache
        if ours in ("", self.members.listed.ring.name):
            return ""
        if self.read_at is None or not cache.is_synced:
            problem = cache.problem() or self.problem
            hangs = self.read_at is None and anyio.current_time() > self._hangs_at
            if self._had_pods and (problem or hangs):
                return ""
            return f"the API server has not confirmed the IPAM ring: {problem or 'no response yet'}"
        if not self._planner.rings.is_foreign():
            return ""
        return (
            "this node has another IPAM ring than the cluster, and gives it up once it reaches the "
            f"Node {self._planner.rings.holder()}; check that its pod runs and can be reached, or "
            "delete that Node if it is gone"
        )

    async def run(self, connected: anyio.Event) -> None:
        """Read the ConfigMap; once the peers are ``connected``, do what is due until cancelled."""
        backoff = Backoff(*BACKOFF_S, self._rng)
        self._had_pods, self._hangs_at = self._local.has_pods(), anyio.current_time() + _HANG_S
        while True:
            is_done, retry_after_s = False, 0.0
            self._may_act = connected.is_set()  # one of the peers may already have a ring
            try:
                is_done = await self._take_steps()
                self.problem = ""
            except ApiError as err:
                if str(err) != self.problem:
                    log.warning("cannot reconcile the cluster's peers", extra=kv(reason=err))
                self.problem, self._is_stale = str(err), True
                retry_after_s = err.retry_after_s
            if is_done:
                backoff.reset()
            else:
                await anyio.sleep(retry_after_s)
                await self._api.backoff.sleep(backoff.next_delay())
            if not self._may_act:
                await connected.wait()
            elif self.read_at is not None:
                await self._wait_for_turn(self.read_at)

    async def _wait_for_turn(self, read_at: float) -> None:
        """Wait until there is work that no other node has done during this node's random delay."""
        members, has_waited = self.members, False
        factor = max(1.0, len(members.nodes) / _NODES_PER_RESYNC)
        while True:
            lacks_ring, is_split = not self._local.has_ring(), self._planner.rings.is_split()
            is_waiting = bool(members.gone) or lacks_ring
            resync_s = factor * (_SPLIT_RESYNC_S if is_split else _RESYNC_S)
            left_s = read_at + resync_s - anyio.current_time()
            resyncs = members.is_mixed or bool(members.listed.locks) or lacks_ring or is_split
            if (step := self._next_step()) or self._is_stale or (resyncs and left_s <= 0):
                if has_waited or self._planner.is_exclusive(step):
                    return
                await anyio.sleep(self._rng.uniform(0.0, _TURN_S * self._local.count_peers()))
                has_waited = True
                continue
            has_waited = False
            if is_waiting or self._node_cache.problem():
                await anyio.sleep(_WAITING_S)
            else:
                await self._changed.wait(left_s if resyncs else None)

    def _next_step(self) -> Step | None:
        """Return the next step; None while the Nodes may be stale."""
        if not self._may_act or self._node_cache.problem():
            return None
        return self._planner.next_step(anyio.current_time())

    async def _take_steps(self) -> bool:
        """Execute the steps that are due; return False if some have to be tried again.

        Raises:
            ApiError: a request failed, or its response is malformed.
        """
        for _ in range(_STEPS_MAX):
            self._is_stale = False
            self.members.set_list(await request_peer_list(self._api, self._namespace))
            self.read_at = anyio.current_time()
            if self._node_cache.own is not None:
                self._local.prescribe_ring(self._planner.rings.cluster_ring())
            if (step := self._next_step()) is None or not await self._execute(step):
                break
        if self._lease.holder == self._local.peer:
            held, self._lease = self._lease, Lease(LEASE)
            await self._leases.delete(held)
        return step is None

    async def _execute(self, step: Step) -> bool:
        needs_lease = isinstance(step, TakeOver) and not self._planner.is_exclusive(step)
        if needs_lease and not (await self._acquire() and step == self._next_step()):
            return False
        match step:
            case Write(content):
                return await self._write(content)
            case TakeOver(member):
                return await self._take_over(member)
            case SeedRing():
                self._local.seed_ring()
                log.info("IPAM ring initialised", extra=kv(peer=self._local.peer))
                return True

    async def _acquire(self) -> bool:
        """Take or renew the Lease; return whether we hold it.

        The Lease expires when we have seen it unchanged for ``LEASE_S``, so clocks need not agree.
        """
        lease, now = await self._leases.get(LEASE) or Lease(LEASE), anyio.current_time()
        if lease != self._lease:
            self._lease, self._lease_since = lease, now
        if lease.holder not in ("", self._local.peer) and now - self._lease_since < LEASE_S:
            return False
        ours = replace(lease, holder=self._local.peer, renewed=time.time(), duration_s=int(LEASE_S))
        self._lease = await self._leases.write(ours) or Lease(LEASE)
        return bool(self._lease.holder)

    async def _take_over(self, member: Member) -> bool:
        peer, node = member.peer, member.node
        try:
            count = await self._local.take_over(peer)
        except WeftError as err:
            log.warning("addresses not taken over yet", extra=kv(node=node, reason=err))
            return False
        log.info("removed node taken over", extra=kv(node=node, peer=peer, addresses=count))
        if count and (own := self._node_cache.own) is not None:
            text = f"{count:,} addresses of the removed node {node} taken over"
            await self._events.record("AddressesReclaimed", text, own.uid)
        return (step := self._planner.taken(peer)) is None or await self._write(step.content)

    async def _is_seed_current(self) -> bool:
        """Return whether the cache has the Node of the ConfigMap's seed as it is now.

        A watch lags after a partition. The ring that the seed has just recorded would seem lost.
        """
        seed = self.members.listed.entries.get(self.members.listed.seed)
        if seed is None:
            return True
        cached = self._node_cache.nodes.get(seed.node)
        return await request_node(self._api, seed.node) == cached

    async def _write(self, content: PeerList) -> bool:
        """Write the ConfigMap; return False if the content rests on outdated facts."""
        if content.ring != self.members.listed.ring and not await self._is_seed_current():
            return False
        body, maps = content.body(self.members.listed), _MAPS.format(self._namespace)
        try:
            if content.version:
                path, kind = f"{maps}/{NAME}", "application/merge-patch+json"
                await self._api.request("PATCH", path, body=body, content_type=kind)
            else:
                await self._api.request("POST", maps, body=body)
        except ApiError as err:
            if err.status not in (CONFLICT, NOT_FOUND):
                raise
            return False
        return True
