"""Records a Kubernetes Event on this Node when updates of network policy fail to reach it."""

from __future__ import annotations

import random
from typing import Final

import anyio

from weftnet.kube_api.events import NodeEvents, timestamp
from weftnet.kube_api.node_cache import NodeCache
from weftnet.policy.knowledge.api_cache import ApiCache

#: How long updates must have failed to arrive before an Event is recorded.
STALE_S: Final = 10.0
_POLL_S: Final = 2.0
#: Target rate of these Events in the whole cluster. Each node waits a random time to keep to it.
_EVENTS_PER_S: Final = 50


class StaleEvents:
    """Records one Event for each outage: during it if possible, and otherwise after its end."""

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
            is_sent = None  # only one attempt is made during an outage; None means not yet
            while problem := cache.problem():
                if is_sent is None and (stale_s := cache.stale_s()) >= STALE_S:
                    is_sent = await send(timestamp(stale_s), f"do not arrive: {problem}")
                await anyio.sleep(_POLL_S)
            stale_s, problem = cache.take_past_problem()
            if stale_s >= STALE_S and not is_sent:
                await send(timestamp(stale_s), f"did not arrive for {stale_s:.0f} s: {problem}")
            await anyio.sleep(_POLL_S)
