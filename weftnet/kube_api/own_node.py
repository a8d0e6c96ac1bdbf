"""This module keeps our annotations and the NetworkUnavailable condition on this host's Node.

:mod:`weftnet.kube_api.nodes` lists the annotations. They are written again if someone changes them,
or if the Node is recreated.

Every node of the cluster receives each write, so writes are kept rare. The Node is written only if
it differs, and the annotations stay in place while an update replaces the pod. A starting pod
writes once, when it is ready. Only a new host key is written at once, because peers need the key in
order to connect.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Mapping
from typing import Any, Final

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.backoff import Backoff
from weftnet.base.log import kv
from weftnet.base.timer_scale import scaled
from weftnet.kube_api import nodes
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import BACKOFF_S, ApiError
from weftnet.kube_api.events import timestamp
from weftnet.kube_api.node_cache import NodeCache

log = logging.getLogger(__name__)

#: Intervals at which the local facts are compared with the cached Node; this makes no request.
_STARTING_S: Final = 0.1
_SERVING_S: Final = 0.5
_READY_S: Final = scaled(5.0)
#: A pod that is not ready after this time writes the facts that it has.
_START_S: Final = 10.0


class Facts(msgspec.Struct, frozen=True):
    """The current facts about this node; :class:`weftnet.kube_api.nodes.ClusterNode` explains most.

    ``mtu`` is 0 without a router. ``serves`` stays true once the node has been able to set up the
    network of new pods. ``was_ready`` stays true once its own pod has been Ready.
    """

    peer: str
    mtu: int = 0
    bridge_addresses: tuple[str, ...] = ()
    has_ring: bool = False
    revision: str = ""
    serves: bool = False
    was_ready: bool = False
    host_key: str = ""
    denials_key: str = ""
    ring: str = ""


async def patch_node(
    api: Api,
    node: str,
    annotations: Mapping[str, str | None],
    condition: Mapping[str, str] | None = None,
) -> None:
    """Write a Node's annotations and a condition. A value of None removes an annotation.

    The subresource ``status`` accepts annotations too, so the pod needs no right to patch the spec.

    Raises:
        ApiError: the request failed.
    """
    body: dict[str, Any] = {"metadata": {"annotations": dict(annotations)}}
    if condition is not None:
        body["status"] = {"conditions": [condition]}
    kind = "application/strategic-merge-patch+json"
    await api.request("PATCH", f"{nodes.PATH}/{node}/status", body=body, content_type=kind)


def _annotations(of: Facts | nodes.ClusterNode) -> dict[str, str | None]:
    return {
        nodes.PEER: of.peer or None,
        nodes.HOST_KEY: of.host_key or None,
        nodes.DENIALS_KEY: of.denials_key or None,
        nodes.MTU: str(of.mtu) if of.mtu else None,
        nodes.BRIDGE_ADDRESSES: ",".join(nodes.bridge_addresses(of.bridge_addresses)) or None,
        nodes.HAS_RING: "true" if of.has_ring else None,
        nodes.RING: of.ring or None,
        nodes.REVISION: of.revision or None,
    }


def _desired(facts: Facts, own: nodes.ClusterNode) -> dict[str, str | None]:
    has_served = facts.was_ready or own.revision == facts.revision
    revision = facts.revision if has_served else ""
    # Without a key or the operator's choice, the node leaves the annotation as it is: peers unlock
    # when they read that a key was given up. A Node that never showed a key has none to give up.
    host_key = facts.host_key or ("" if own.is_legacy else own.host_key)
    if nodes.gives_up_key(host_key) and not own.host_key:
        host_key = ""
    return _annotations(
        replace(facts, mtu=facts.mtu or own.mtu, revision=revision, host_key=host_key)
    )


def _condition(own: nodes.ClusterNode) -> dict[str, str]:
    now = timestamp()
    return {
        "type": nodes.UNAVAILABLE,
        "status": "False",
        "reason": "WeftIsUp",
        "message": nodes.MESSAGE,
        "lastHeartbeatTime": now,
        **({} if own.has_network else {"lastTransitionTime": now}),
    }


class OwnNode:
    """The task that keeps this node's Node up to date."""

    def __init__(
        self, api: Api, cache: NodeCache, facts: Callable[[], Facts], rng: random.Random
    ) -> None:
        self._api = api
        self._cache = cache
        self._changed = cache.subscribe_own()
        self._facts = facts
        self._backoff = Backoff(*BACKOFF_S, rng)
        #: The last failure; "" after a success.
        self.problem = ""

    async def run(self) -> None:
        """Compare the Node with the facts, and write the differences, until cancelled."""
        written: object = None
        repeat_at, started_at = 0.0, anyio.current_time()
        while True:
            facts, now = self._facts(), anyio.current_time()
            wait_s = _READY_S if facts.was_ready else _SERVING_S if facts.serves else _STARTING_S
            if (own := self._cache.own) is not None:
                desired = _desired(facts, own)
                sets_condition = own.is_legacy or (facts.serves and not own.has_network)
                is_starting = not facts.was_ready and now < started_at + _START_S
                if is_starting and desired[nodes.HOST_KEY] == (own.host_key or None):
                    wait_s = _STARTING_S
                elif not sets_condition and desired == _annotations(own):
                    self.problem = ""
                    if now >= repeat_at:
                        self._backoff.reset()
                elif (desired, sets_condition) == written and now < repeat_at:
                    # We have already written this, but the watch lags, or another program reverts
                    # the write. Wait for the back-off before writing it again.
                    wait_s = min(wait_s, repeat_at - now)
                else:
                    written = desired, sets_condition
                    if await self._write(desired, _condition(own) if sets_condition else None):
                        repeat_at = anyio.current_time() + self._backoff.next_delay()
            await self._changed.wait(wait_s)

    async def _write(
        self, annotations: Mapping[str, str | None], condition: Mapping[str, str] | None
    ) -> bool:
        """Patch the Node, and return whether that succeeded. Pause after a failure."""
        try:
            await patch_node(self._api, self._cache.name, annotations, condition)
        except ApiError as err:
            if str(err) != self.problem:
                log.warning("cannot update the Node", extra=kv(node=self._cache.name, reason=err))
            self.problem = str(err)
            await anyio.sleep(err.retry_after_s)
            await self._api.backoff.sleep(self._backoff.next_delay())
            return False
        return True
