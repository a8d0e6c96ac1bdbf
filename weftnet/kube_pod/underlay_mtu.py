"""This module finds the MTU of the interfaces that lead to other Nodes, for the router.

A router on a plain host has to guess its underlay (:mod:`weftnet.router.connections.underlay`). In
a cluster the other hosts are known, so the kernel is asked for the routes to them. The result is
stored, because the next router sets up the bridge before the Nodes are listed.

Ref: docs/protocol/packet-filter.md#mtu.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from itertools import islice
from typing import Final

from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.base.timer_scale import scaled
from weftnet.kube_api.node_cache import NodeCache
from weftnet.linux.underlay import interfaces_to
from weftnet.options.node import ControlOptions
from weftnet.state.store import StateStore

_SETTING: Final = "underlay_mtu"
_POLL_S: Final = scaled(5.0)
#: The number of Nodes whose routes are looked up. Pods get the smallest MTU that any node finds, so
#: in a large cluster a Node behind a tunnel counts by its own routes.
_NODES_MAX: Final = 100
#: The bytes by which IPv6's header is longer than IPv4's.
_IPV6_EXTRA_LEN: Final = 20

log = logging.getLogger(__name__)

type _Publish = Callable[[int], None]


class UnderlayMtu:
    """The task that passes the underlay's MTU to ``publish``: at once, and after each change."""

    def __init__(
        self, cache: NodeCache, options: ControlOptions, store: StateStore, publish: _Publish
    ) -> None:
        self._cache, self._options, self._store, self._publish = cache, options, store, publish
        self._mtu = int(store.setting(_SETTING) or 0)
        self.rounds = Reconciler("follow the routes to the Nodes", self._check, interval_s=_POLL_S)
        cache.on_change(self.rounds.request, lambda node: node.addresses)
        publish(self._mtu)

    async def _check(self) -> None:
        if (own := self._cache.own) is None or not own.address:
            return
        host, bridge = self._options.host, self._options.bridge
        family = Family.of(address := host or own.address)
        others = (each.address_in(family) for each in self._cache.nodes.values())
        targets = list(islice(filter(None, others), _NODES_MAX))
        if links := await run_in_thread(interfaces_to, targets, host, address, bridge):
            link = min(links, key=lambda each: each.mtu)
            if (mtu := link.mtu - (_IPV6_EXTRA_LEN if family is Family.IPV6 else 0)) != self._mtu:
                log.info("underlay interface chosen", extra=kv(interface=link.name, mtu=link.mtu))
                self._mtu = mtu
                self._publish(mtu)
                await run_in_thread(self._store.set_or_defer, _SETTING, str(mtu))
