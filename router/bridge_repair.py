"""Repairs the bridge and the router's port on it while the router runs.

A netlink socket reports each change of a link, except the changes of containers' ports. It also
reports each IPv6 router advertisement that the kernel has accepted. After such an event, a thread
checks the whole layout and repairs it. The kernel does not report a changed sysctl, so the check
also runs twice a minute. If the router's port was deleted, it is created again and given to the
pipelines, which forward the frames (:mod:`weftnet.router.pipeline`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import anyio
import anyio.from_thread

from weftnet.base.errors import PlatformError
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.capture.bridge import (
    BridgeLayout,
    ensure_bridge,
    ensure_pair,
    ensure_port,
    remove_pair_if_new,
)
from weftnet.capture.device import FramePort
from weftnet.capture.packet import open_packet
from weftnet.capture.renamed import restore_name
from weftnet.capture.tap import open_tap
from weftnet.linux import socket_filter, uapi
from weftnet.linux.devices import PACKET_END, PORT, index_of
from weftnet.linux.event_socket import TYPE_AT, WITHOUT_PORTS, watch_rtnetlink
from weftnet.router.pipeline.stages import PortRef

log = logging.getLogger(__name__)

#: Netlink groups: links, IPv6 routes, advertised prefixes.
_GROUPS: Final = uapi.RTMGRP_LINK | uapi.RTMGRP_IPV6_ROUTE | uapi.RTMGRP_IPV6_PREFIX
#: The offset of ``rtm_protocol`` in a netlink route message.
_PROTOCOL: Final = 21
#: Of the route events, the socket filter passes only those from router advertisements, because a
#: host may have very many others.
_FILTER: Final = (
    *WITHOUT_PORTS,
    socket_filter.load_byte(TYPE_AT),
    socket_filter.skip(uapi.RTM_DELROUTE, equal=4),
    socket_filter.skip(uapi.RTM_NEWROUTE, other=2),
    socket_filter.load_byte(_PROTOCOL),
    socket_filter.skip(uapi.RTPROT_RA, other=1),
    socket_filter.ACCEPT,
    socket_filter.DROP,
)
#: Links change in bursts: wait this long after the first event, then check once.
_DEBOUNCE_S: Final = 0.02
_RETRY_S: Final = (1.0, 1.0)
_CHECK_INTERVAL_S: Final = 30.0


def open_port(layout: BridgeLayout, buffer_bytes: int) -> FramePort:
    """Create the bridge and the router's port on it, and return the opened port. Blocking.

    Raises:
        CaptureError: the port cannot be opened; devices created for it are removed again.
        NetlinkError: the kernel refused.
    """
    if layout.capture == "packet":
        made = ensure_pair(layout)
        try:
            ensure_bridge(layout)
            ensure_port(layout)
            return open_packet(PACKET_END, buffer_bytes)
        except PlatformError:
            remove_pair_if_new(layout, made)
            raise
    # Open the TAP first. If another router is running, this fails before anything is changed.
    port = open_tap(layout.port)
    try:
        ensure_bridge(layout)
        ensure_port(layout)
    except PlatformError:
        port.close()
        raise
    return port


class BridgeRepair:
    """Watches the host's links, and restores the bridge and the router's port to ``layout``.

    ``rewatch`` is called after each check, so that the code that reads frames can register its
    descriptors with the event loop again.
    ``on_repair`` is called with a description of each repair, and the number of repairs so far.
    """

    def __init__(
        self,
        layout: BridgeLayout,
        port_ref: PortRef,
        buffer_bytes: int,
        on_repair: Callable[[str, int], None],
        rewatch: Callable[[], None],
        repair_more: Callable[[], list[str]],
    ) -> None:
        self.layout = layout
        self._port_ref = port_ref
        self._buffer_bytes = buffer_bytes
        self._on_repair = on_repair
        self._rewatch = rewatch
        #: Repairs the router's other devices, and returns what it changed. It runs in a thread.
        self._repair_more = repair_more
        self._index = index_of(layout.port)
        self._bridge_index = index_of(layout.bridge)
        self._checks = Reconciler(
            "repair its bridge",
            self._repair,
            interval_s=_CHECK_INTERVAL_S,
            debounce_s=_DEBOUNCE_S,
            retry_s=_RETRY_S,
        )
        #: Number of checks that had to repair something.
        self.repairs = 0

    def request_check(self) -> None:
        """Request a check without waiting for a link event."""
        self._checks.request()

    async def run(self) -> None:
        """Watch and repair until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._checks.run)
            await watch_rtnetlink(
                "watch its bridge", _GROUPS, self.request_check, pause_s=0, program=_FILTER
            )

    async def _repair(self) -> None:
        changed = await run_in_thread(self._repair_blocking)
        changed += await run_in_thread(self._repair_more)
        # The event loop stops watching a descriptor that reported an error, as a packet socket does
        # when its interface was down for a moment. So register the descriptors again.
        self._rewatch()
        if changed:
            self.repairs += 1
            what = ", ".join(changed)
            log.warning("bridge repaired", extra=kv(reason=what, attempt=self.repairs))
            self._on_repair(what, self.repairs)

    def _repair_blocking(self) -> list[str]:
        changed: list[str] = []
        # Give a renamed device its name back. A new bridge would not have the containers' ports.
        for name, index in (
            (self.layout.bridge, self._bridge_index),
            (self.layout.port, self._index),
        ):
            if index and not index_of(name):
                changed += restore_name(name, index)
        changed += ensure_bridge(self.layout)
        self._bridge_index = index_of(self.layout.bridge)
        # Compare indices, since another device may have taken the port's name.
        if self._index and index_of(self.layout.port) == self._index:
            return changed + ensure_port(self.layout)
        old = self._port_ref.port
        self._port_ref.port = open_port(self.layout, self._buffer_bytes)
        self._index = index_of(self.layout.port)
        anyio.from_thread.run_sync(self._replaced, old)
        return [*changed, f"{PORT} created again"]

    def _replaced(self, old: FramePort) -> None:
        self._rewatch()
        old.close()
