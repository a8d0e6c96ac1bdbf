"""The shell around :mod:`weftnet.control.paths.offers`, for the events of mesh and router."""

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
    """The link between the events of mesh and router, and the negotiation of paths."""

    def __init__(
        self, mesh: Mesh, ciphers: str, to_router: Callable[[OpenPath | PathRefused], bool]
    ) -> None:
        self._offers = PathOffers(mesh, ciphers, to_router)
        self._port = mesh.options.port
        #: The paths to another port than ours, which the packet filter has to know.
        self.other_ports: dict[bytes, tuple[str, int]] = {}
        self.other_ports_changed = Signal[[]]()

    def handle_mesh_event(self, event: events.Event) -> None:
        """Follow connections, routes and peers."""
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
        """Follow the router's requests, and the addresses that it learns."""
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
