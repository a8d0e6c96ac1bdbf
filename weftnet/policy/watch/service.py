"""Serves the denied connections of the whole cluster to ``weft policy watch`` and the web UI.

This module connects the Sans-IO :class:`Collector` to the mesh and to the Node objects. It polls
the other nodes only while a client keeps requesting denials.
"""

from __future__ import annotations

import logging
import math
from operator import attrgetter
from typing import Final

import anyio

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.trigger import Notification, Trigger
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_api.nodes import ClusterNode
from weftnet.mesh.gossip.gossip import UnicastOnly
from weftnet.mesh.interface import Mesh
from weftnet.policy.watch.collector import KEPT, TICK_S, Collector
from weftnet.policy.watch.fair_log import FairLog
from weftnet.policy.watch.records import ClusterDenials
from weftnet.policy.watch.wire import CHANNEL

log = logging.getLogger(__name__)

#: How long polling goes on after a request; the web UI may pause for 10 s.
_LINGER_S: Final = 15.0
#: Maximum wait for a new denial. After it, the client at least learns which nodes are missing.
_WAIT_S: Final = 2.0
#: How long a client's first request waits for the nodes, so that past denials appear in order.
_FIRST_S: Final = 0.5


class ClusterWatch(UnicastOnly):
    """Fetches the denials of all nodes while a client asks for them. ``own`` has this node's."""

    def __init__(self, mesh: Mesh, nodes: NodeCache, own: FairLog) -> None:
        self._mesh = mesh
        self._nodes = nodes
        self._collector = Collector(nodes.name, mesh.peers.ourself.name, own)
        #: The prefix of cursors, which distinguishes this process from an earlier one.
        self._epoch = self._collector.contact.key[:4].hex()
        self._is_following = False
        self._watched = Trigger()
        self._watched_until = -math.inf
        self._polled = Notification()
        self._gossip = mesh.channel(CHANNEL, self)

    @property
    def key(self) -> str:
        """The annotation that publishes this node's key, and must be written to its Node."""
        return str(self._collector.contact)

    async def run(self) -> None:
        """Poll while somebody watches, until cancelled."""
        while True:
            await self._watched.wait()
            while self._mesh.now() < self._watched_until:
                for peer, query in self._current().poll(self._mesh.now()):
                    self._gossip.send(peer, query)
                self._polled.notify_all()
                await anyio.sleep(TICK_S)

    async def after(self, cursor: str) -> ClusterDenials:
        """Wait briefly for denials after a cursor, and return them. An unknown cursor gets all."""
        self._keep_polling()
        epoch, _, number = cursor.partition("-")
        if epoch != self._epoch or not number.isdecimal():
            await anyio.sleep(_FIRST_S)
            return self.recent()
        with anyio.move_on_after(_WAIT_S):
            while self._collector.merged.newest <= int(number):
                await self._polled.wait()
        return self.recent(int(number))

    def recent(self, after: int | None = None) -> ClusterDenials:
        """Return the denials fetched so far, or those numbered above ``after``; keep polling."""
        self._keep_polling()
        collector = self._current()
        found = collector.merged.after(after or 0, KEPT)
        number = collector.merged.number
        return ClusterDenials(
            sorted(found, key=attrgetter("time_s")),
            f"{self._epoch}-{number}",
            0 if after is None else max(0, number - after - len(found)),
            collector.nodes,
            collector.missing(self._mesh.peers.reachable(), self._mesh.now()),
        )

    def _keep_polling(self) -> None:
        self._watched_until = self._mesh.now() + _LINGER_S
        self._watched.set()

    def _current(self) -> Collector:
        """Return the collector. It follows the Nodes only from the first call on, to save work."""
        if not self._is_following:
            self._is_following = True
            self._nodes.follow(self._node_changed)
        return self._collector

    def _node_changed(self, old: ClusterNode | None, new: ClusterNode | None) -> None:
        if node := new or old:
            self._collector.update_nodes({node.name: None if new is None else new.denials_key})

    # --- from the mesh (Gossiper) ----------------------------------------------------------------

    def on_unicast(self, source: PeerName, data: bytes, _now: float) -> None:
        """Handle a query or response.

        A bad message is dropped without ending the connection, since the peer that relayed it is
        not to blame.
        """
        try:
            response = self._current().receive(data)
        except RemoteProtocolError as err:
            log.debug("message dropped", extra=kv(peer=source, err=str(err)))
            return
        if response is not None:
            self._gossip.send(*response)
