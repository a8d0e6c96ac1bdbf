"""Feeds the events of the mesh and of the router into the negotiation of direct paths.

The negotiation itself is in :mod:`weftnet.control.paths.offers`.
"""

from __future__ import annotations

from collections.abc import Callable

from weftnet.base.names import PeerName
from weftnet.base.signals import Signal
from weftnet.contract.ipc import (
    OpenPath,
    PathAddress,
    PathRefused,
    PathWanted,
    RemoteAddress,
)
from weftnet.control.paths.offers import PathOffers
from weftnet.mesh import events
from weftnet.mesh.interface import Mesh


class DirectPathService:
    """Passes events to :class:`PathOffers`, and tracks the remote ports of open paths."""

    def __init__(
        self, mesh: Mesh, ciphers: str, to_router: Callable[[OpenPath | PathRefused], bool]
    ) -> None:
        self._offers = PathOffers(mesh, ciphers, to_router)
        self._port = mesh.options.port
        #: The remote address and port of each path whose remote port differs from our own port, by
        #: peer name. The packet filter needs these to keep containers from reaching those routers.
        self.other_ports: dict[bytes, tuple[str, int]] = {}
        self.other_ports_changed = Signal[[]]()

    def handle_mesh_event(self, event: events.Event) -> None:
        """Handle the end of a connection, a change of routes, or the removal of peers."""
        match event:
            case events.ConnectionGone(peer=peer):
                self._offers.reflexive.forget(peer)
            case events.RoutesChanged():
                self._offers.reflexive.send_pending()
            case events.PeersGone(names):
                self._offers.forget(names)
            case _:
                pass

    def handle_router_event(self, event: object) -> None:
        """Handle the router's request for a path, or an address that the router has learned."""
        match event:
            case PathWanted():
                self._offers.wanted(event)
            case RemoteAddress(peer=peer, addr=addr, port=port) if addr:
                self._offers.reflexive.notify(PeerName(peer), addr, port)
            case PathAddress(peer=peer, addr=addr, port=port):
                before = self.other_ports.pop(peer, None)
                if addr and port != self._port:
                    self.other_ports[peer] = (addr, port)
                if self.other_ports.get(peer) != before:
                    self.other_ports_changed.emit()
            case _:
                pass

    def router_restarted(self) -> None:
        """Forget the paths of a router that has ended."""
        self.other_ports.clear()
