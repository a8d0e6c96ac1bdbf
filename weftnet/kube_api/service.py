"""This module runs the node's tasks that use the Kubernetes API.

The node does not depend on the API. If the server is unreachable, slow or wrong, each task retries,
and the node keeps its current peers, addresses and pods. The tasks are:

- Dial the other Nodes (only a few in a thin mesh), and update the targets when the Nodes change.
- Seed the IPAM ring, handle removed Nodes and keep the ConfigMap (:mod:`weftnet.kube_api.planner`).
- Write the annotations and the condition of this host's Node (:mod:`weftnet.kube_api.own_node`).
- Report the node's warnings as Events.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.timer_scale import scaled
from weftnet.kube_api.api import Api
from weftnet.kube_api.events import NodeEvents
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_api.nodes import Candidates, ClusterNode, contacts_of, peers_of
from weftnet.kube_api.own_node import Facts, OwnNode
from weftnet.kube_api.reconciler import LocalNode, RingKeeper

log = logging.getLogger(__name__)

#: Polling interval for new warnings, and for members that are gone.
_POLL_S: Final = scaled(30.0)
#: A poll for warnings examines every peer, so it is rarer in a large cluster.
_POLL_S_PER_NODE: Final = 0.02
#: Polling interval for failures of the *contacts*, the few Nodes that a node of a thin mesh dials.
_CONTACTS_POLL_S: Final = 2.0


def _as_peer(node: ClusterNode) -> object:
    return node.addresses, node.is_down


class ClusterService:
    """The task of one node in its cluster.

    ``sync_targets`` is false if the user has configured the peers. ``may_seed`` is false if the
    user has configured how the ring is initialised.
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
        self._reconciler = RingKeeper(
            api, namespace, self._node_cache, local, self._events, self._rng, may_seed=may_seed
        )
        self._members = self._reconciler.members
        self._candidates = Candidates(self.nodes)
        self._node_cache.follow(self._candidates.node_changed)
        #: The peers that should be dialled, and those that are; None until they are first set.
        self._wanted: list[str] | None = None
        self._peers: list[str] | None = None
        self._connected = anyio.Event()
        #: The contacts that were failing when ``_wanted`` was chosen; None in a full mesh.
        self._failing: frozenset[str] | None = None
        self._nodes_changed = self._node_cache.subscribe(_as_peer)
        self._stored = local.load_members()
        self._reported: set[str] = set()

    def problem(self) -> str:
        """Return the current problem with the API; "" if there is none."""
        for what, problem in (
            ("the API server cannot be watched", self._node_cache.problem()),
            ("the cluster's peers cannot be reconciled", self._reconciler.problem),
            ("this Node cannot be updated", self._own_node.problem),
        ):
            if problem:
                return f"{what}: {problem}"
        return ""

    def ring_problem(self) -> str:
        """Return why this peer's ring differs, or may differ, from the cluster's; else ""."""
        return self._reconciler.ring_problem()

    def other_routers(self) -> Sequence[str] | None:
        """List the other Nodes that have a router and are not down; None while that is unknown."""
        return None if self._reconciler.read_at is None else self._members.routers

    @property
    def nodes(self) -> Mapping[str, ClusterNode]:
        """All known Nodes by name."""
        return self._node_cache.nodes

    @property
    def node_cache(self) -> NodeCache:
        """The cache of the Nodes, for other parts of the node that follow its changes."""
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
        peers = Reconciler(
            "connect to the other Nodes",
            self._sync_peers,
            interval_s=lambda: None if self._failing is None else _CONTACTS_POLL_S,
        )
        members = Reconciler(
            "store the members of the cluster",
            self._store_members,
            # Poll while a peer is gone, since it may be forgotten without any change of the Nodes.
            interval_s=lambda: _POLL_S if self._members.gone else None,
        )
        warnings = Reconciler(
            "report its warnings as Events",
            self._report_warnings,
            interval_s=lambda: max(_POLL_S, len(self.nodes) * _POLL_S_PER_NODE),
        )
        self._node_cache.on_change(peers.request, _as_peer)
        self._node_cache.on_change(members.request, lambda node: (node.uid, node.peer))
        async with self._api.session(), anyio.create_task_group() as tasks:
            tasks.start_soon(self._node_cache.run)
            tasks.start_soon(partial(peers.run, at_once=True))
            tasks.start_soon(keep_running, "update its Node", self._own_node.run)
            tasks.start_soon(partial(members.run, at_once=True))
            tasks.start_soon(warnings.run)
            ring = partial(self._reconciler.run, self._connected)
            await keep_running("reclaim the addresses of removed Nodes", ring)

    async def _sync_peers(self) -> None:
        """Connect to the other nodes, if they have changed."""
        failing, name = self._failing_contacts(), self._node_cache.name
        if failing != self._failing or self._nodes_changed.is_set():
            self._failing = failing
            self._nodes_changed.clear()
            if self._node_cache.own is not None:
                self._wanted = (
                    peers_of(self.nodes.values(), name)
                    if failing is None
                    else contacts_of(self._candidates.of(name), name, failing)
                )
        if (wanted := self._wanted) is not None and wanted != self._peers:
            if self._sync_targets:
                await self._local.connect(wanted)
                log.info("peers updated from the Node list", extra=kv(count=len(wanted)))
            elif own := self._node_cache.own:
                # A host behind NAT may not reach its public address, and so not learn that the
                # address is its own. An address that several Nodes share may lead to another one.
                others = (one.addresses for one in self.nodes.values() if one is not own)
                await self._local.forget_own(set(own.addresses).difference(*others))
            self._peers = wanted
            self._connected.set()

    def _failing_contacts(self) -> frozenset[str] | None:
        """Return the failing addresses in a thin mesh; None if the node dials as in a full mesh."""
        # Dial as in a full mesh while the ring may still be initialised by a Paxos election, since
        # its quorum may be derived from the number of dialled peers.
        may_elect = not self._may_seed and not self._local.has_ring()
        if may_elect or not self._local.is_thin_with(len(self._node_cache.nodes)):
            return None
        return self._local.failing_peers()

    async def _store_members(self) -> None:
        if self._node_cache.own is not None:
            if (seen := list(self._members.seen.values())) != self._stored:
                await self._local.store_members(seen)
                self._stored = seen
            await anyio.sleep(self._node_cache.store_interval_s)

    async def _report_warnings(self) -> None:
        texts = [each.line for each in await self._local.warnings()]
        for text in texts:
            if text not in self._reported:
                log.warning("pod network", extra=kv(warning=text))
        self._reported = set(texts)
        if (own := self._node_cache.own) is not None:
            for text in texts:
                await self._events.record("PodNetwork", text, own.uid, warning=True)
