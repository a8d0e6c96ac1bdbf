"""The node's Kubernetes task, which watches the API but does not depend on it.

If the API server is unreachable, slow or wrong, each part retries, and the node keeps its current
peers, addresses and pods.

- Peers: the addresses of all other nodes, or of a few in a thin mesh; replaced when they change.
- The ring, removed nodes and the ConfigMap: see :mod:`weftnet.kube_api.planner`.
- The annotations and the condition of its Node: see :mod:`weftnet.kube_api.own_node`.
- Events with warnings for the operator.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import anyio

from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.base.timer_scale import scaled
from weftnet.kube_api.api import Api
from weftnet.kube_api.events import NodeEvents
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_api.nodes import Candidates, ClusterNode, contacts_of, peers_of
from weftnet.kube_api.own_node import Facts, OwnNode
from weftnet.kube_api.reconciler import LocalNode, Reconciler

log = logging.getLogger(__name__)

#: Polling interval for new warnings, and delay before a failed update of the peers is retried.
_POLL_S: Final = scaled(30.0)
#: A poll for warnings examines every peer, so it is rarer in a large cluster.
_POLL_S_PER_NODE: Final = 0.02
#: Polling interval for failures of the contacts in a thin mesh.
_CONTACTS_POLL_S: Final = 2.0


class ClusterService:
    """The task of one node in its cluster.

    ``sync_targets`` is false if the user has configured the peers, and ``may_seed`` if the user has
    configured how the ring is initialised.
    """

    def __init__(
        self,
        api: Api,
        namespace: str,
        node: str,
        local: LocalNode,
        facts: Callable[[], Facts],
        *,
        sync_targets: bool = True,
        may_seed: bool = True,
        rng: random.Random | None = None,
    ) -> None:
        self._api = api
        self._local = local
        self._sync_targets = sync_targets
        self._may_seed = may_seed
        self._rng = rng or random.SystemRandom()
        self._node_cache = NodeCache(api, node)
        self._events = NodeEvents(api, node)
        self._own_node = OwnNode(api, self._node_cache, facts, self._rng)
        self._reconciler = Reconciler(
            api, namespace, self._node_cache, local, self._events, self._rng, may_seed=may_seed
        )
        self._members = self._reconciler.members

    def problem(self) -> str:
        """Return the current problem with the API; "" if there is none."""
        return self._node_cache.problem() or self._reconciler.problem or self._own_node.problem

    def access_problem(self) -> str:
        """Return why the pod has no API access; "" if it has, or had before an outage."""
        return self._node_cache.access_problem()

    def other_routers(self) -> Sequence[str] | None:
        """List the other Nodes that have a router and are not down; None while that is unknown."""
        return None if self._reconciler.read_at is None else self._members.routers

    @property
    def nodes(self) -> Mapping[str, ClusterNode]:
        """All known Nodes by name."""
        return self._node_cache.nodes

    @property
    def node_cache(self) -> NodeCache:
        """The cache of the Nodes, for those that follow its changes."""
        return self._node_cache

    @property
    def seed_node(self) -> str:
        """Another Node that has the ring, may have it or is to seed it; "" if there is none."""
        members = self._members
        if members.with_ring:
            return members.with_ring[0]
        if members.seed is not None and members.seed.peer != members.peer:
            return members.seed.node
        silent = (each for each in members.legacy_entries() if not self._local.reaches(each.peer))
        return next((each.node for each in silent), "")

    @property
    def node_address(self) -> str:
        """The address of this host's Node; "" while it is not known."""
        return "" if self._node_cache.own is None else self._node_cache.own.address

    @property
    def lowest_mtu(self) -> tuple[int, str] | None:
        """The smallest MTU, and a Node that has it; None while that is not known."""
        is_known = self._reconciler.read_at is not None or not self._members.is_mixed
        return self._members.lowest_mtu if is_known else None

    async def run(self) -> None:
        """Run all parts until cancelled."""
        connected = anyio.Event()
        async with self._api.session(), anyio.create_task_group() as tasks:
            tasks.start_soon(self._node_cache.run)
            tasks.start_soon(self._sync_peers, connected)
            tasks.start_soon(self._own_node.run)
            tasks.start_soon(self._store_members)
            tasks.start_soon(self._report_warnings)
            await connected.wait()  # one of the peers may already have a ring
            await self._reconciler.run()

    async def _sync_peers(self, connected: anyio.Event) -> None:
        """Connect to the other nodes when they change; set ``connected`` after the first time."""
        nodes_changed = self._node_cache.subscribe(lambda node: (node.addresses, node.is_down))
        candidates = Candidates(self.nodes)
        self._node_cache.follow(candidates.node_changed)
        current: list[str] | None = None
        while True:
            retry_s, failing = None, self._failing_contacts()
            if self._node_cache.own is not None:
                nodes, name = self._node_cache.nodes.values(), self._node_cache.name
                wanted = (
                    peers_of(nodes, name)
                    if failing is None
                    else contacts_of(candidates.of(name), name, failing)
                )
                if wanted != current:
                    if await self._connect(wanted):
                        current = wanted
                        connected.set()
                    else:
                        retry_s = _POLL_S
            if failing is None or retry_s is not None:
                await nodes_changed.wait(retry_s)
                continue
            while not await nodes_changed.wait(_CONTACTS_POLL_S):
                if self._failing_contacts() != failing:
                    break

    def _failing_contacts(self) -> frozenset[str] | None:
        """Return the addresses that fail, if a few contacts suffice; None if they do not."""
        # the quorum of an election for the ring may be counted from the peers that are dialled
        may_elect = not self._may_seed and not self._local.has_ring()
        if may_elect or not self._local.is_thin_with(len(self._node_cache.nodes)):
            return None
        return self._local.failing_peers()

    async def _connect(self, peers: list[str]) -> bool:
        if self._sync_targets:
            try:
                await self._local.connect(peers)
            except WeftError as err:
                log.warning("cannot update peers from the Node list", extra=kv(reason=err))
                return False
            log.info("peers updated from the Node list", extra=kv(count=len(peers)))
        return True

    async def _store_members(self) -> None:
        changed = self._node_cache.subscribe(lambda node: (node.uid, node.peer))
        stored = self._local.load_members()
        while True:
            if self._node_cache.own is not None:
                if (seen := list(self._members.seen.values())) != stored:
                    with suppress(WeftError):  # a full disk is reported elsewhere
                        await self._local.store_members(seen)
                        stored = seen
                await anyio.sleep(self._node_cache.store_interval_s)
            # a peer that is gone is forgotten without another change of the Nodes
            await changed.wait(_POLL_S if self._members.gone else None)

    async def _report_warnings(self) -> None:
        known: set[str] = set()
        while True:
            await anyio.sleep(max(_POLL_S, len(self._node_cache.nodes) * _POLL_S_PER_NODE))
            texts = [each.line for each in await self._local.warnings()]
            for text in texts:
                if text not in known:
                    log.warning("pod network", extra=kv(warning=text))
            known = set(texts)
            if (own := self._node_cache.own) is not None:
                for text in texts:
                    await self._events.record("PodNetwork", text, own.uid, warning=True)
