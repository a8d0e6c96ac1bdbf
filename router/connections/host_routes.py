"""Adapts connections and direct paths when the host's addresses, routes or routing rules change.

Datagrams switch to the source address of the new route. A new route may also be *recursive*: it
leads a peer's underlay address into the overlay itself. So after each change, all addresses in use
are checked for a recursive route again.

Ref: docs/protocol/mesh.md#changes-of-the-hosts-routes, docs/protocol/paths.md#recursive-routes.
"""

from __future__ import annotations

from typing import Final

from weftnet.base.ip import RECURSIVE_ROUTE
from weftnet.linux.event_socket import route_events
from weftnet.linux.routes import ADDRESS_GROUP, ROUTING_GROUPS
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.direct_paths.paths import DirectPaths
from weftnet.router.peer_table import PeerTable

_INTERVAL_S: Final = 60.0


async def watch_routes(
    table: PeerTable, connections: SleeveConnections, paths: DirectPaths
) -> None:
    """Watch the host's routes until cancelled.

    A recursive route ends a mesh connection or a direct path.
    """

    def check() -> None:
        connections.follow_routes()
        paths.follow_routes()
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

    with route_events(ADDRESS_GROUP | ROUTING_GROUPS) as events:
        await events.watch(check, interval_s=_INTERVAL_S)
