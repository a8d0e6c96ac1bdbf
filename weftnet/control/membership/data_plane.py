"""Passes state and messages between the mesh, which runs in control, and the router process.

After each change, the router gets a snapshot of the connections and routes. It also gets the
overlay control messages that neighbours send. The router's own messages go to the code that manages
the connections, the direct paths and the TCP streams.

Ref: docs/protocol/sleeve.md#life-of-a-connection.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from anyio.abc import TaskGroup

from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import keep_running
from weftnet.base.signals import Signal
from weftnet.base.trigger import Trigger
from weftnet.contract.ipc import (
    OpenPath,
    OverlayMessage,
    PathAddress,
    PathRefused,
    PathWanted,
    PerPacketReasons,
    Snapshot,
)
from weftnet.contract.overlays import TCP
from weftnet.control.membership.fast_offer import FastOffer
from weftnet.control.membership.mesh_links import MeshLinks
from weftnet.control.paths.service import DirectPathService
from weftnet.control.router_link.link_core import OverlayEvent, RouterJoined
from weftnet.control.streams.service import StreamService
from weftnet.mesh import events
from weftnet.mesh.node import MeshNode
from weftnet.options.node import MembershipOptions

log = logging.getLogger(__name__)


class DataPlane:
    """Maintains the router's desired state, and runs the services for direct paths and streams.

    ``to_router`` sends messages about direct paths; see
    :class:`~weftnet.control.paths.offers.PathOffers`. ``sealed`` is true if the node starts with a
    password or host keys. For ``ciphers`` and ``esp``, see :class:`MeshLinks`.
    """

    def __init__(
        self,
        node: MeshNode,
        settings: MembershipOptions,
        to_router: Callable[[OpenPath | PathRefused], bool] | None,
        ciphers: str,
        *,
        sealed: bool,
        esp: bool,
    ) -> None:
        #: The router's desired state has changed.
        self.snapshot_changed = Signal[[Snapshot]]()
        #: There is an overlay control message for the router.
        self.overlay_message = Signal[[OverlayMessage]]()
        #: The router has reported a change of a direct path, or of a connection that it still uses
        #: although the TCP connection is gone.
        self.path_reported = Signal[[PathAddress]]()
        self.has_seen_router = False
        self._dirty = Trigger()
        #: None if the node opens no direct paths.
        self.paths: DirectPathService | None = None
        if to_router is not None and node.options.discovery and not settings.no_direct_paths:
            self.paths = DirectPathService(node, ciphers, to_router)
        fast_path_off_reason = "--no-fastdp" if settings.no_fastdp else ""
        self._links = MeshLinks(
            node, ciphers, fast_path_off_reason, paths=bool(self.paths), esp=esp
        )
        self.responds = self._links.responds
        self._fast_offer: FastOffer | None = None
        if not fast_path_off_reason:
            self._fast_offer = FastOffer(self._links, settings.port, sealed=sealed)
            self._fast_offer.changed.connect(self._dirty.set)
        #: None if the node sends no frames over TCP.
        self.streams = None if settings.no_tcp_fallback else StreamService(node)
        if self.streams is not None:
            self.streams.planner.to_router.connect(self.overlay_message.emit)
            self.streams.standby_changed.connect(self._set_standby)

    def start(self, tasks: TaskGroup) -> None:
        """Start the tasks, which run until ``tasks`` is cancelled."""
        tasks.start_soon(keep_running, "update its router", self._publish_changes)
        if self._fast_offer is not None:
            tasks.start_soon(keep_running, "check the kernel's fast path", self._fast_offer.run)
        if self.streams is not None:
            tasks.start_soon(self.streams.run)

    def snapshot(self) -> Snapshot:
        """Return the router's desired state."""
        return self._links.snapshot()

    def set_revoked(self, peers: Iterable[PeerName]) -> None:
        """Set the peers whose frames the router must drop, from the next snapshot on."""
        self._links.roster_changed(peers)

    def set_underlay_mtu(self, mtu: int) -> None:
        """Set the MTU from which the router derives the bridge's; 0 lets the router guess it."""
        self._links.underlay_mtu = mtu
        self._dirty.set()

    def set_per_packet(self, reasons: PerPacketReasons) -> None:
        """Set the reasons why the host's rules forbid the router to cache flows."""
        self._links.per_packet = reasons
        self._dirty.set()

    def passwords_changed(self) -> None:
        """Update the router's state after a change of the node's passwords."""
        self._links.passwords_changed()
        self._dirty.set()

    def publish(self) -> None:
        """Give the router its desired state now."""
        self._dirty.clear()
        self.snapshot_changed.emit(self._links.take_snapshot())

    def handle_mesh_event(self, event: events.Event) -> None:
        """Handle a change of connections or routes, or a neighbour's message."""
        for service in (self.paths, self.streams, self._fast_offer):
            if service is not None:
                service.handle_mesh_event(event)
        match event:
            case events.ConnectionAdded(conn=conn, peer=peer, addr=addr):
                if self._links.added(event):
                    log.debug("connection added", extra=kv(conn=conn, peer=peer, addr=addr))
                self._dirty.set()
            case events.ConnectionGone():
                self._links.gone(event)
                self._dirty.set()
            case events.OverlayControl() | events.NeighbourSuspected():
                self._handle_neighbour_message(event)
            case events.RoutesChanged():
                if self._links.routes_changed():
                    self._dirty.set()
            case events.PeersGone():
                self._dirty.set()
            case _:
                pass

    def _handle_neighbour_message(
        self, event: events.OverlayControl | events.NeighbourSuspected
    ) -> None:
        if (message := self._links.handle_neighbour_message(event)) is None:
            self._dirty.set()
            return
        if self._dirty.is_set():
            self.publish()  # The router must know the connection before it gets the message.
        self.overlay_message.emit(message)

    def handle_router_message(self, message: RouterJoined | OverlayEvent) -> None:
        """Handle a message that came over the link to the router."""
        if isinstance(message, RouterJoined):
            if message.fresh and self.has_seen_router:
                self._links.router_restarted()
                if self.paths is not None:
                    self.paths.router_restarted()
            self.has_seen_router = True
            self._links.young = False  # The router has been sent its first snapshot.
            self._dirty.set()
            return
        event = message.event
        if isinstance(event, OverlayMessage) and self.streams is not None:
            self.streams.handle_router_message(event)
        if isinstance(event, OverlayMessage) and event.overlay == TCP:
            return
        if isinstance(event, PathAddress):
            self.path_reported.emit(event)
        if self.paths is not None:
            self.paths.handle_router_event(event)
        if isinstance(event, PathWanted | PathAddress):
            return
        if self._links.handle_router_message(event):
            self._dirty.set()

    def _set_standby(self, conns: frozenset[int]) -> None:
        self._links.set_standby(conns)
        self._dirty.set()

    async def _publish_changes(self) -> None:
        while True:
            self.publish()  # Publish before waiting, since the previous attempt may have failed.
            await self._dirty.wait()
