"""A node's part in the cluster, as one task that follows the API but does not depend on it.

If the API is away, slow or wrong, each part tries again, and the node continues with its present
peers, addresses and pods.

- Peers: the addresses of all other nodes, replaced when they change.
- The ConfigMap: see :mod:`cluster.upkeep`.
- The condition NetworkUnavailable, set to False when pods are served, and again if a cloud's
  controller sets it to True.
- Events with warnings for the operator.
"""

from __future__ import annotations

import logging
import random
from typing import Final

import anyio

from weftnet.base.backoff import Backoff
from weftnet.base.errors import WeftError
from weftnet.base.log import kv
from weftnet.base.timer_scale import scaled
from weftnet.cluster.api import Api
from weftnet.cluster.book import Entry
from weftnet.cluster.directory import Directory
from weftnet.cluster.errors import BACKOFF_S, ApiError
from weftnet.cluster.events import NodeEvents, timestamp
from weftnet.cluster.local import LocalNode
from weftnet.cluster.nodes import PATH, UNAVAILABLE, peers_of
from weftnet.cluster.registry import Registry

log = logging.getLogger(__name__)

#: Interval of looks for new warnings, and delay before another attempt to change the peers.
_TELL_S: Final = scaled(30.0)
#: Time until the watch reports a condition that was set.
_ECHO_S: Final = 2.0


class ClusterService:
    """The task of one node in its cluster.

    ``follows`` is false if the user has named the peers, and ``divides`` if the user has said how
    the address range is divided.
    """

    def __init__(
        self,
        api: Api,
        namespace: str,
        node: str,
        local: LocalNode,
        *,
        follows: bool = True,
        divides: bool = True,
        rng: random.Random | None = None,
    ) -> None:
        self._api = api
        self._local = local
        self._follows = follows
        self._rng = rng or random.SystemRandom()
        self._directory = Directory(api, node, self._rng)
        self._events = NodeEvents(api, node)
        self._registry = Registry(
            api, namespace, self._directory, local, self._events, self._rng, divides=divides
        )

    def problem(self) -> str:
        """Return what is wrong between this node and the API; "" if nothing is."""
        return self._directory.problem() or self._registry.problem

    @property
    def node_address(self) -> str:
        """The address of this host's Node; "" while it is not known."""
        return "" if self._directory.own is None else self._directory.own.address

    @property
    def narrowest(self) -> Entry | None:
        """The peer with the smallest MTU; None while no MTU is known."""
        return self._registry.narrowest

    async def run(self, serving: anyio.Event) -> None:
        """Run all parts until cancelled; ``serving`` is set once the node serves pods."""
        connected = anyio.Event()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._directory.run)
            tasks.start_soon(self._follow_peers, connected)
            tasks.start_soon(self._keep_condition, serving)
            tasks.start_soon(self._tell_warnings)
            await connected.wait()  # one of the peers may know how the range is divided
            await self._registry.run()

    async def _follow_peers(self, connected: anyio.Event) -> None:
        """Connect to the other nodes when they change; set ``connected`` after the first time."""
        nodes_changed = self._directory.subscribe()
        current: list[str] | None = None
        while True:
            retry_s = None
            if self._directory.own is not None:
                wanted = peers_of(self._directory.nodes.values(), self._directory.name)
                if wanted != current:
                    if await self._connect(wanted):
                        current = wanted
                        connected.set()
                    else:
                        retry_s = _TELL_S
            await nodes_changed.wait(retry_s)

    async def _connect(self, peers: list[str]) -> bool:
        if self._follows:
            try:
                await self._local.connect(peers)
            except WeftError as err:
                log.warning("peers of the cluster not changed", extra=kv(reason=err))
                return False
            log.info("peers of the cluster", extra=kv(count=len(peers)))
        return True

    async def _keep_condition(self, serving: anyio.Event) -> None:
        """Set the Node's condition to "network available", also after somebody has changed it."""
        nodes_changed = self._directory.subscribe()
        backoff = Backoff(*BACKOFF_S, self._rng)
        await serving.wait()
        while True:
            own = self._directory.own
            if own is None or own.has_network:
                backoff.reset()
                await nodes_changed.wait()
                continue
            try:
                await self._set_condition()
            except ApiError as err:
                log.warning("condition not set", extra=kv(node=own.name, reason=err))
            await anyio.sleep(_ECHO_S + backoff.next_delay())

    async def _set_condition(self) -> None:
        name, now = self._directory.name, timestamp()
        condition = {
            "type": UNAVAILABLE,
            "status": "False",
            "reason": "WeftIsUp",
            "message": "Weftnet serves the pods of this node",
            "lastHeartbeatTime": now,
            "lastTransitionTime": now,
        }
        await self._api.request(
            "PATCH",
            f"{PATH}/{name}/status",
            body={"status": {"conditions": [condition]}},
            content_type="application/strategic-merge-patch+json",
        )
        log.info("condition set", extra=kv(node=name, condition=f"{UNAVAILABLE}=False"))

    async def _tell_warnings(self) -> None:
        known: set[str] = set()
        while True:
            await anyio.sleep(_TELL_S)
            texts = [each.line for each in await self._local.warnings()]
            for text in texts:
                if text not in known:
                    log.warning("pod network", extra=kv(warning=text))
            known = set(texts)
            if (own := self._directory.own) is not None:
                for text in texts:
                    await self._events.tell("PodNetwork", text, own.uid, warning=True)
