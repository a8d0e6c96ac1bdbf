"""The I/O shell of the planner: reads the ConfigMap, executes steps, writes changes."""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Mapping
from typing import Final, Protocol

import anyio
import msgspec

from weftnet.base.backoff import Backoff
from weftnet.base.errors import TakeOverRefusedError, WeftError
from weftnet.base.log import kv
from weftnet.cluster.api import Api
from weftnet.cluster.errors import BACKOFF_S, NOT_FOUND, ApiError
from weftnet.cluster.events import NodeEvents
from weftnet.cluster.node_cache import NodeCache
from weftnet.cluster.peer_list import NAME, ListedPeer, PeerList, created
from weftnet.cluster.planner import Planner, SeedRing, TakeOver, Write
from weftnet.contract.warnings import NodeWarning

log = logging.getLogger(__name__)

#: Resync interval while no Node is added or removed; longer in large clusters.
_RESYNC_S: Final = 60.0
_NODES_PER_RESYNC: Final = 200
#: Resync interval until the router has started and reported the MTU.
_STARTING_S: Final = 3.0
#: Maximum number of consecutive steps; more would mean that another program reverts them.
_STEPS_MAX: Final = 100
_CONFLICT: Final = 409


class LocalNode(Protocol):
    """This host's peer and its addresses."""

    @property
    def peer(self) -> str:
        """The name of this host's peer in the mesh."""

    @property
    def mtu(self) -> int:
        """The MTU of this host's bridge; 0 while it is unknown."""

    def has_ring(self) -> bool:
        """Return whether this peer has an IPAM ring."""

    def seed_ring(self) -> None:
        """Initialise the ring with this peer as the owner of the whole range."""

    def is_thin_with(self, nodes: int) -> bool:
        """Return whether the mesh is thin, or will be with so many nodes."""

    def failing_peers(self) -> frozenset[str]:
        """Return the IP addresses whose last connection attempt has failed."""

    async def connect(self, peers: list[str]) -> None:
        """Replace the targets with these peers.

        Waits, with a timeout, for the first connection attempt to each peer.

        Raises:
            WeftError: the peers cannot be changed now.
        """

    async def take_over(self, peer: str) -> int:
        """Take over the addresses of a removed peer; return their number.

        Raises:
            TakeOverRefusedError: the peer is reachable.
            AllocationError: the addresses cannot be taken over now.
        """

    def warnings(self) -> Awaitable[list[NodeWarning]]:
        """Return the warnings that are worth an Event."""


class PeerListReconciler:
    """The task that reconciles this node's entry in the ConfigMap, and removes dead peers.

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
        self._maps = f"/api/v1/namespaces/{namespace}/configmaps"
        self._node_cache = node_cache
        self._nodes_changed = node_cache.subscribe()
        self._local = local
        self._events = events
        self._rng = rng
        self._planner = Planner(local.peer, node_cache.name, may_seed=may_seed)
        #: The peer with the smallest known MTU.
        self.lowest_mtu_peer: ListedPeer | None = None
        #: The size of the ConfigMap's annotations.
        self.size_bytes = 0
        #: The Node that initialises the ring; "" while none is chosen.
        self.seed_node = ""
        #: The Nodes that have a router in the list; None until it has been read.
        self.listed_nodes: set[str] | None = None
        #: The last failure; "" after a success.
        self.problem = ""

    async def run(self) -> None:
        """Keep the ConfigMap up to date until cancelled."""
        backoff = Backoff(*BACKOFF_S, self._rng)
        while True:
            seen = self._node_cache.identities
            try:
                await self._take_steps()
            except (ApiError, msgspec.DecodeError) as err:
                if str(err) != self.problem:
                    self.problem = str(err)
                    log.warning("ConfigMap not updated", extra=kv(name=NAME, reason=err))
                await anyio.sleep(max(backoff.next_delay(), getattr(err, "retry_after_s", 0.0)))
                continue
            self.problem = ""
            backoff.reset()
            await self._wait_for_change(seen)

    @property
    def _size(self) -> float:
        """The cluster's size in units of 200 nodes, 1 at least."""
        return max(1.0, len(self._node_cache.nodes) / _NODES_PER_RESYNC)

    async def _wait_for_change(self, seen: frozenset[str]) -> None:
        """Wait until a Node is added or removed, or until the next resync."""
        now = anyio.current_time()
        resync_s = _RESYNC_S * self._size * self._rng.uniform(0.8, 1.2)
        until = now + self._planner.wait_s(now, resync_s if self._local.mtu else _STARTING_S)
        while self._node_cache.identities == seen:
            if (left_s := until - anyio.current_time()) <= 0:
                return
            await self._nodes_changed.wait(left_s)
        # jitter: all nodes see the change at once, and only one needs to act
        await anyio.sleep(self._rng.uniform(0.0, self._size))

    async def _take_steps(self) -> None:
        """Execute all steps that are due, in order.

        Raises:
            ApiError, msgspec.DecodeError: a request failed, or its response is malformed.
        """
        for _ in range(_STEPS_MAX):
            peer_list = await self._read()
            self.lowest_mtu_peer, self.size_bytes = peer_list.lowest_mtu_peer, peer_list.size_bytes
            self.listed_nodes = {each.node for each in peer_list.entries.values()}
            seed = peer_list.entries.get(peer_list.seed)
            self.seed_node = "" if seed is None else seed.node
            step = self._planner.next_step(
                peer_list,
                self._node_cache.nodes,
                anyio.current_time(),
                has_ring=self._local.has_ring(),
                mtu=self._local.mtu,
            )
            match step:
                case Write(changes):
                    await self._write(peer_list, changes)
                case SeedRing():
                    self._local.seed_ring()
                    log.info("IPAM ring initialised", extra=kv(peer=self._local.peer))
                case TakeOver():
                    if not await self._take_over(step, peer_list):
                        return
                case None:
                    return

    async def _take_over(self, step: TakeOver, peer_list: PeerList) -> bool:
        """Take over a removed peer's addresses; return False if that is not possible now."""
        peer, node = step.entry.peer, step.entry.node
        try:
            count = await self._local.take_over(peer)
        except TakeOverRefusedError as err:
            log.warning("removed node keeps its addresses", extra=kv(node=node, reason=err))
            await self._write(
                peer_list, self._planner.refused(peer, peer_list, anyio.current_time()).changes
            )
            return True
        except WeftError as err:
            log.warning("addresses not taken over yet", extra=kv(node=node, reason=err))
            return False
        await self._write(peer_list, self._planner.taken(peer, peer_list).changes)
        log.info(
            "removed node deleted from the peer list",
            extra=kv(node=node, peer=peer, addresses=count),
        )
        if count and (own := self._node_cache.own) is not None:
            text = f"{count:,} addresses of the removed node {node} taken over"
            await self._events.record("AddressesReclaimed", text, own.uid)
        return True

    async def _read(self) -> PeerList:
        try:
            return PeerList.read(await self._api.request("GET", f"{self._maps}/{NAME}"))
        except ApiError as err:
            if err.status != NOT_FOUND:
                raise
            return PeerList()

    async def _write(self, peer_list: PeerList, changes: Mapping[str, str | None]) -> None:
        """Write annotations, unless another node has written since; the next step then decides."""
        if not changes:
            return
        try:
            if peer_list.version:
                path, kind = f"{self._maps}/{NAME}", "application/merge-patch+json"
                await self._api.request(
                    "PATCH", path, body=peer_list.patch(changes), content_type=kind
                )
            else:
                await self._api.request("POST", self._maps, body=created(changes))
        except ApiError as err:
            if err.status not in (_CONFLICT, NOT_FOUND):
                raise
            # jitter: a thousand nodes may start together, and only one can write at a time
            await anyio.sleep(self._rng.uniform(0.0, max(0.1, len(self._node_cache.nodes) / 100)))
