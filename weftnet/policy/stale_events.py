"""The Event by which a node reports that its view of network policy is, or was, stale."""

from __future__ import annotations

import random
from typing import Final

import anyio

from weftnet.kube_api.events import NodeEvents, timestamp
from weftnet.kube_api.node_cache import NodeCache
from weftnet.policy.knowledge.api_cache import ApiCache

#: A view that is stale for so long gets an Event.
STALE_S: Final = 10.0
_POLL_S: Final = 2.0
#: The rate at which all nodes together send theirs.
_EVENTS_PER_S: Final = 50


class StaleEvents:
    """One Event for each stale period: while it lasts, or else once the API server is back."""

    def __init__(self, cache: ApiCache) -> None:
        self._cache = cache

    async def run(self, events: NodeEvents, nodes: NodeCache) -> None:
        """Send the Events until cancelled."""

        async def send(since: str, text: str) -> bool:
            await anyio.sleep(random.uniform(0, len(nodes.nodes) / _EVENTS_PER_S))
            message = f"changes of network policy {text} (since {since})"
            return nodes.own is not None and await events.record(
                "NetworkPolicyStale", message, nodes.own.uid, warning=True
            )

        cache = self._cache
        while True:
            is_sent = None  # until the one attempt that is made while the view is stale
            while problem := cache.problem():
                if is_sent is None and (stale_s := cache.stale_s()) >= STALE_S:
                    is_sent = await send(timestamp(stale_s), f"do not arrive: {problem}")
                await anyio.sleep(_POLL_S)
            stale_s, problem = cache.take_past_problem()
            if stale_s >= STALE_S and not is_sent:
                await send(timestamp(stale_s), f"did not arrive for {stale_s:.0f} s: {problem}")
            await anyio.sleep(_POLL_S)
