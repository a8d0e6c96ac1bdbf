"""The replacement of connections whose route has changed. Sans-IO, but for the lookups.

A TCP connection keeps its source address. When the host begins to route a neighbour by another
uplink, that address is usually dropped there (BCP 38), and TCP would need 25 s to notice. So the
neighbour is dialled again at once, and the old connection stays until the new one is added.

Source of truth: docs/protocol/mesh.md#changes-of-the-hosts-routes.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from weftnet.linux.event_socket import watch_rtnetlink
from weftnet.linux.routes import ADDRESS_GROUP, ROUTING_GROUPS, Path, find_route
from weftnet.mesh import events
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.interface import Mesh

_INTERVAL_S: Final = 60.0
_NO_ROUTE: Final = os.strerror(errno.ENETUNREACH).lower()


@dataclass(slots=True)
class _Routed:
    """A connection, with its path at the last check that found a route, and the kernel's source."""

    addr: str
    source: str
    outbound: bool
    path: Path | None = None
    chosen: str = ""
    #: The kernel has changed to another source, so silence is a reason to dial again.
    is_in_doubt: bool = False


class OwnRoutes:
    """The routes of this node's connections. ``find`` looks up the path to an address."""

    def __init__(self, mesh: Mesh, find: Callable[[str, str], Path | None] = find_route) -> None:
        self._mesh = mesh
        self._find = find
        self._routed: dict[int, _Routed] = {}

    async def run(self) -> None:
        """Follow the host's routes until cancelled."""
        name, groups = "adapt its connections to the host's routes", ADDRESS_GROUP | ROUTING_GROUPS
        await watch_rtnetlink(name, groups, self.check, interval_s=_INTERVAL_S)

    def handle_mesh_event(self, event: events.Event) -> None:
        """Handle an event of the mesh."""
        match event:
            # Weave Net would refuse every second replacement, until its old connection times out
            case events.ConnectionAdded() if event.features:
                each = _Routed(host_of(event.addr), event.source, event.outbound)
                each.path, each.chosen = self._look_up(each)
                self._routed[event.conn] = each
            case events.ConnectionGone():
                self._routed.pop(event.conn, None)
            case events.RoutesChanged():
                self._move_silent()
            case _:
                pass

    def check(self) -> None:
        """Replace the connections whose route has changed, and dial targets that have got one."""
        self._move_changed()
        for target in self._mesh.targets():
            has_failed = (target.state, target.last_error) == ("failed", _NO_ROUTE)
            if has_failed and self._find(host_of(target.addr), "") is not None:
                self._mesh.retry(target.addr)

    def _move_changed(self) -> None:
        silent = self._silent()
        for conn, each in list(self._routed.items()):
            path, chosen = self._look_up(each)
            if (path, chosen) == (each.path, each.chosen):
                continue
            # an acceptor keeps the address that was dialled, while that has its own route
            must_move = each.outbound or path is None or path != each.path
            each.chosen = chosen
            if chosen:  # after an outage, compare with the path from before it
                each.path = path
            has_other = chosen not in ("", each.source)
            each.is_in_doubt = has_other and conn not in silent
            if has_other and (must_move or conn in silent):
                self._mesh.move(conn)

    def _move_silent(self) -> None:
        if not any(each.is_in_doubt for each in self._routed.values()):
            return
        for conn in self._silent():
            if (each := self._routed.get(conn)) is not None and each.is_in_doubt:
                each.is_in_doubt = False
                self._mesh.move(conn)

    def _silent(self) -> set[int]:
        return {each.conn for each in self._mesh.connections() if each.is_silent}

    def _look_up(self, each: _Routed) -> tuple[Path | None, str]:
        """Return a connection's path, and the kernel's choice of a source; "" without a route."""
        best = self._find(each.addr, "")
        if best is not None and best.source == each.source:
            return best, best.source
        return self._find(each.addr, each.source), "" if best is None else best.source
