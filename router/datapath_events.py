"""Dispatches the events that the C data path reports to the Python code that handles them.

An event is a received special frame (such as a heartbeat), a datagram that the kernel refused as
too long, or another send error.
"""

from __future__ import annotations

import logging
import time
from typing import Final

from weftnet.base.log import kv
from weftnet.native import lib
from weftnet.native.datapath import Batch, Event
from weftnet.native.paths import is_path
from weftnet.router.connections.connections import SleeveConnections
from weftnet.router.direct_paths.paths import DirectPaths
from weftnet.router.fast_path.fast_path import FastPath
from weftnet.router.peer_table import PeerTable

#: A send error is logged again only after it has not occurred for this long. Otherwise a firewall
#: that permanently rejects UDP would fill the log.
_ERROR_OVER_S: Final = 300.0

log = logging.getLogger(__name__)


class DatapathEvents:
    """The handler for the events of all pipelines and workers."""

    def __init__(
        self, table: PeerTable, connections: SleeveConnections, paths: DirectPaths
    ) -> None:
        self._table = table
        self._connections = connections
        self._paths = paths
        #: The time of the last send error, by forwarder and errno.
        self._failed_at: dict[tuple[int, int], float] = {}

    def handle(self, batch: Batch) -> None:
        """Handle the events of a batch."""
        events = []
        for event in batch.events():
            if is_path(event.forwarder):
                self._paths.handle(event)
            else:
                events.append(event)
        refused = {event.forwarder for event in events if event.kind == lib.WN_EVENT_PATH_MTU}
        for forwarder in refused:
            self._connections.refresh_kernel_mtu(forwarder)
        for event in events:
            if event.kind == lib.WN_EVENT_SPECIAL:
                self._special(event)
            elif event.kind == lib.WN_EVENT_SEND_ERROR:
                self._send_failed(event)
            elif event.kind == lib.WN_EVENT_SEGMENTS:
                log.info(
                    "kernel refuses UDP segments; datagrams are sent one by one",
                    extra=kv(addr=event.addr, err=event.err),
                )
                # The kernel refused a batch for UDP GSO, perhaps because the path MTU has fallen.
                self._connections.refresh_kernel_mtu(event.forwarder)

    def handle_vxlan_heartbeat(self, fast: FastPath, event: Event) -> None:
        """Handle a VXLAN heartbeat that the BPF programs have passed up to the router."""
        if is_path(event.forwarder):
            self._paths.handle(event)
        else:
            fast.handle_heartbeat(event)

    def _send_failed(self, event: Event) -> None:
        key, now = (event.forwarder, event.err), time.monotonic()
        if key not in self._failed_at or now > self._failed_at[key] + _ERROR_OVER_S:
            log.warning("send failed", extra=kv(addr=event.addr, err=event.err))
        self._failed_at[key] = now

    def _special(self, event: Event) -> None:
        name = self._table.neighbour_of_forwarder(event.forwarder)
        if name is not None:
            self._connections.special(name, event)
