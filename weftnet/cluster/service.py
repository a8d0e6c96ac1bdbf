"""The node's Kubernetes task, which watches the API but does not depend on it.

If the API server is unreachable, slow or wrong, each part retries, and the node keeps its current
peers, addresses and pods.

- Peers: the addresses of all other nodes, or of a few in a thin mesh; replaced when they change.
- The ConfigMap: see :mod:`weftnet.cluster.planner`.
- The annotations and the condition of its Node: see :mod:`weftnet.cluster.own_node`.
- Events with warnings for the operator.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Mapping
from typing import Final

import anyio

from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.base.timer_scale import scaled
from weftnet.cluster.api import Api
from weftnet.cluster.events import NodeEvents
from weftnet.cluster.node_cache import NodeCache
from weftnet.cluster.nodes import ClusterNode, contacts_of, peers_of
from weftnet.cluster.own_node import Facts, OwnNode
from weftnet.cluster.peer_list import ANNOTATIONS_LEN_MAX, NAME, ListedPeer
from weftnet.cluster.reconciler import LocalNode, PeerListReconciler
from weftnet.contract.warnings import NodeWarning, WarningCode

log = logging.getLogger(__name__)

#: Polling interval for new warnings, and delay before a failed update of the peers is retried.
_POLL_S: Final = scaled(30.0)
#: Polling interval for failures of the contacts in a thin mesh.
_CONTACTS_POLL_S: Final = 2.0
#: The share of the ConfigMap's capacity from which on a node warns.
_NEARLY_FULL: Final = 0.9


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
        self._reconciler = PeerListReconciler(
            api, namespace, self._node_cache, local, self._events, self._rng, may_seed=may_seed
        )

    def problem(self) -> str:
        """Return the current problem with the API; "" if there is none."""
        return self._node_cache.problem() or self._reconciler.problem or self._own_node.problem

    def access_problem(self) -> str:
        """Return why the pod has no API access; "" if it has, or had before an outage."""
        return self._node_cache.access_problem()

    def other_routers(self) -> list[str] | None:
        """List the other Nodes that have a router and are not down; None while that is unknown."""
        if (listed := self._reconciler.listed_nodes) is None:
            return None
        others = (one for one in self.nodes.values() if one.name != self._node_cache.name)
        return [one.name for one in others if one.name in listed and not one.is_down]

    def capacity_warnings(self) -> list[NodeWarning]:
        """Return a warning if the ConfigMap has little room for more nodes."""
        if self._reconciler.size_bytes < _NEARLY_FULL * ANNOTATIONS_LEN_MAX:
            return []
        text = (
            f"the ConfigMap {NAME} is over {_NEARLY_FULL:.0%} full, and nobody takes over the "
            "addresses of a removed node that did not fit"
        )
        remedy = "delete unused Nodes, and run 'weft rmpeer' after removing an unlisted one"
        return [NodeWarning(WarningCode.PEER_LIST_FULL, text, remedy)]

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
        """The Node that initialises the ring; "" while none is chosen."""
        return self._reconciler.seed_node

    @property
    def node_address(self) -> str:
        """The address of this host's Node; "" while it is not known."""
        return "" if self._node_cache.own is None else self._node_cache.own.address

    @property
    def lowest_mtu_peer(self) -> ListedPeer | None:
        """The peer with the smallest MTU; None while no MTU is known."""
        return self._reconciler.lowest_mtu_peer

    async def run(self) -> None:
        """Run all parts until cancelled."""
        connected = anyio.Event()
        async with self._api.session(), anyio.create_task_group() as tasks:
            tasks.start_soon(self._node_cache.run)
            tasks.start_soon(self._sync_peers, connected)
            tasks.start_soon(self._own_node.run)
            tasks.start_soon(self._report_warnings)
            await connected.wait()  # one of the peers may already have a ring
            await self._reconciler.run()

    async def _sync_peers(self, connected: anyio.Event) -> None:
        """Connect to the other nodes when they change; set ``connected`` after the first time."""
        nodes_changed = self._node_cache.subscribe()
        current: list[str] | None = None
        while True:
            retry_s, failing = None, self._failing_contacts()
            if self._node_cache.own is not None:
                nodes, name = self._node_cache.nodes.values(), self._node_cache.name
                wanted = (
                    peers_of(nodes, name) if failing is None else contacts_of(nodes, name, failing)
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

    async def _report_warnings(self) -> None:
        known: set[str] = set()
        while True:
            await anyio.sleep(_POLL_S)
            texts = [each.line for each in await self._local.warnings()]
            for text in texts:
                if text not in known:
                    log.warning("pod network", extra=kv(warning=text))
            known = set(texts)
            if (own := self._node_cache.own) is not None:
                for text in texts:
                    await self._events.record("PodNetwork", text, own.uid, warning=True)
