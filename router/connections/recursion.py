"""The reaction to routes that begin to lead a peer's address into the overlay itself.

Each address is checked when it is accepted. This module checks those in use again whenever the
host's routes or rules change. Ref: docs/protocol/paths.md#recursive-routes.
"""

from __future__ import annotations

from typing import Final

from weftnet.base.ip import RECURSIVE_ROUTE
from weftnet.linux.event_socket import watch_route_events
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.direct_paths.paths import DirectPaths
from weftnet.router.peer_table import PeerTable

#: The netlink groups of routes and of rules, for IPv4 and IPv6.
_GROUPS: Final = 0x40 | 0x80 | 0x400 | 0x40000
#: The kernel removes the IPv4 routes of a link that goes down without an event.
_INTERVAL_S: Final = 60.0


async def watch_routes(
    table: PeerTable, connections: SleeveConnections, paths: DirectPaths
) -> None:
    """End connections and paths with recursive routes, and pause static links, until cancelled."""

    def check() -> None:
        for name, connection in table.applied.connections.items():
            sleeve = connections.get(name)
            to = connection if sleeve is None else sleeve.forwarder
            is_recursive = table.is_recursive(to.addr, connection.source)
            if is_recursive != (name in table.recursive):
                table.set_address(name, to.addr, to.port)
            if is_recursive:
                connections.fail(name, RECURSIVE_ROUTE)
        for name, entry in list(paths.opened.items()):
            if table.is_recursive(entry.path.remote[0], entry.source):
                paths.abort(name, RECURSIVE_ROUTE)

    await watch_route_events(_GROUPS, check, _INTERVAL_S)
