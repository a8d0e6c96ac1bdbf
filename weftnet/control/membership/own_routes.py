"""Replaces a mesh connection when the host's route to its neighbour changes.

A TCP connection keeps its source address. If the host begins to route a neighbour through another
uplink, that uplink usually drops packets with the old address (BCP 38). TCP would need 25 s to
notice. The node therefore dials the neighbour again at once, and keeps the old connection until the
new one is added.

Sans-IO, except for reading the host's routes.

Ref: docs/protocol/mesh.md#changes-of-the-hosts-routes.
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
    """A connection and its route.

    ``path`` is the connection's route at the last check that found a route. ``chosen`` is the
    source address that the kernel would choose for a new connection.
    """

    addr: str
    source: str
    outbound: bool
    path: Path | None = None
    chosen: str = ""
    #: The kernel now prefers another source address. If the connection goes silent, dial again.
    move_if_silent: bool = False


class OwnRoutes:
    """Watches the routes of this node's connections. ``find`` looks up the route to an address."""

    def __init__(self, mesh: Mesh, find: Callable[[str, str], Path | None] = find_route) -> None:
        self._mesh = mesh
        self._find = find
        self._routed: dict[int, _Routed] = {}

    async def run(self) -> None:
        """Watch the host's routes until cancelled."""
        name, groups = "adapt its connections to the host's routes", ADDRESS_GROUP | ROUTING_GROUPS
        await watch_rtnetlink(name, groups, self.check, interval_s=_INTERVAL_S)

    def handle_mesh_event(self, event: events.Event) -> None:
        """Handle an event of the mesh."""
        match event:
            # Leave out Weave Net routers, which announce no features. While such a router still has
            # the old connection, it keeps the one with the lower random UID. It would therefore
            # refuse half of the replacements, until its old connection times out.
            case events.ConnectionAdded() if event.features:
                routed = _Routed(host_of(event.addr), event.source, event.outbound)
                routed.path, routed.chosen = self._look_up(routed)
                self._routed[event.conn] = routed
            case events.ConnectionGone():
                self._routed.pop(event.conn, None)
            case events.RoutesChanged():
                self._move_silent()
            case _:
                pass

    def check(self) -> None:
        """Replace connections whose route has changed, and redial targets that now have a route."""
        self._move_changed()
        for target in self._mesh.targets():
            has_failed = (target.state, target.last_error) == ("failed", _NO_ROUTE)
            if has_failed and self._find(host_of(target.addr), "") is not None:
                self._mesh.retry(target.addr)

    def _move_changed(self) -> None:
        silent = self._silent()
        for conn, routed in list(self._routed.items()):
            path, chosen = self._look_up(routed)
            if (path, chosen) == (routed.path, routed.chosen):
                continue
            # An inbound connection keeps the address that the neighbour dialled, as long as the
            # route from that address is unchanged.
            must_move = routed.outbound or path is None or path != routed.path
            routed.chosen = chosen
            if chosen:  # During an outage, keep the old path, to compare with it afterwards.
                routed.path = path
            has_other = chosen not in ("", routed.source)
            routed.move_if_silent = has_other and conn not in silent
            if has_other and (must_move or conn in silent):
                self._mesh.move(conn)

    def _move_silent(self) -> None:
        if not any(routed.move_if_silent for routed in self._routed.values()):
            return
        for conn in self._silent():
            if (routed := self._routed.get(conn)) is not None and routed.move_if_silent:
                routed.move_if_silent = False
                self._mesh.move(conn)

    def _silent(self) -> set[int]:
        return {status.conn for status in self._mesh.connections() if status.is_silent}

    def _look_up(self, routed: _Routed) -> tuple[Path | None, str]:
        """Return a connection's route, and the kernel's preferred source ("" without a route)."""
        best = self._find(routed.addr, "")
        if best is not None and best.source == routed.source:
            return best, best.source
        return self._find(routed.addr, routed.source), "" if best is None else best.source
