"""Runs the flow cache, by which BPF programs forward established flows directly.

This module loads the programs, and runs the tasks that keep them attached to their devices
(:mod:`weftnet.router.flow_cache.devices`) and that add and remove flows
(:mod:`weftnet.router.flow_cache.flows`). Nothing here runs for each packet. As long as the BPF map
has no flows and the devices stay unchanged, no task wakes up.

A *per-packet rule* of the host's packet filter, such as ``limit``, must see every packet of a flow.
Such a rule for IPv4 turns the cache off. Such a rule for IPv6 excludes only IPv6 flows and the
neighbours that are reached over IPv6. Control reads the rules, and sends the reasons
(:mod:`weftnet.host.firewall.per_packet_watch`). Until it has done so, nothing is cached.

Ref: native/bpf/flows.bpf.c; docs/design/flow-cache.md.
"""

from __future__ import annotations

import logging
import math
import socket
from contextlib import suppress
from functools import partial
from typing import Final

import anyio
import anyio.lowlevel

from weftnet.base.backoff import Backoff
from weftnet.base.errors import PlatformError, first_error
from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.contract.ipc import NOT_READ, FlowCacheReport, PerPacketReasons
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.packet_filter.established import EstablishedFlows, family_of, is_accounting
from weftnet.linux.xfrm import Direction
from weftnet.native.fast import FastMaps
from weftnet.native.flows import FlowMaps
from weftnet.router.fast_path.fast_path import FastPath, FastPathRef, NoFastPath
from weftnet.router.flow_cache.changes import GROUPS, Changes
from weftnet.router.flow_cache.devices import Devices, remove_leftovers
from weftnet.router.flow_cache.flows import Flows

log = logging.getLogger(__name__)

#: Pause before devices are checked again. It bounds the work that a storm of changes can cause.
_PAUSE_S: Final = 0.25
#: Polling interval while a new port waits for its container's first packets.
_NEW_PORTS_S: Final = 0.25
#: Polling interval while flows are cached. Some changes, as of tcx links, cause no notification.
_ACTIVE_S: Final = 0.5
#: Polling interval while no flow is cached, but some device is left out of the cache.
_REFUSED_S: Final = 5.0
#: Interval at which flows are checked for being idle or ended.
_EXPIRE_S: Final = 1.0
#: First and longest pause after the kernel has refused the programs. A refusal is usually final.
_RETRY_S: Final = (1.0, 3600.0)
#: Number of flows that are handled before other tasks get a turn.
_BATCH: Final = 64
#: Pause for each reported flow. It limits the rate at which flows are admitted.
_ADMISSION_PAUSE_S: Final = 0.0005


class FlowCache:
    """The flow cache of a router. ``port`` is the router's own port on ``bridge``.

    If ``reason`` is not "", the cache is off for that reason. It then only removes the tc filters
    that an earlier router has left.
    """

    def __init__(
        self, fast: FastPathRef, bridge: str, port: str, vxlan_port: int, reason: str = ""
    ) -> None:
        self._fast = fast
        self._bridge = bridge
        self._port = port
        self._vxlan_port = vxlan_port
        self._off = reason
        self._failure = ""
        self._per_packet: PerPacketReasons = NOT_READ
        self._active: _Active | None = None
        self._running = anyio.CancelScope()
        fast.opened.connect(self._restart)

    @property
    def reason(self) -> str:
        """Why the cache is off; "" if it is on."""
        if self._active is None:
            return self._off or self._failure or "the router is starting"
        if reason := self._per_packet[0] or self._active.devices.obstacle:
            return reason
        return "conntrack counts each packet (nf_conntrack_acct)" if is_accounting() else ""

    def set_per_packet(self, reasons: PerPacketReasons) -> None:
        """Stop caching the flows that the host's rules forbid, and resume with all others."""
        if reasons != self._per_packet:
            self._per_packet = reasons
            if self._active is not None:
                state = "off" if reasons[0] else "off for IPv6" if reasons[1] else "on"
                log.info("flow cache %s", state, extra=kv(reason=reasons[0] or reasons[1]))
                self._active.set_per_packet(reasons)

    async def run(self) -> None:
        """Cache flows until cancelled. The kernel then keeps forwarding them until :meth:`close`.

        After an error the cache is closed at once, because nothing would check its flows against
        the packet filter any more.
        """
        if self._off:
            await self._log_off_and_clean_up()
            return
        while True:
            try:
                with anyio.CancelScope() as self._running:
                    active = await self._open()
                    await active.run(self._per_packet)
            except Exception as err:
                self._failure = str(first_error(err))
                await self._close_active()
                raise
            await self._close_active()

    async def _close_active(self) -> None:
        active, self._active = self._active, None
        if active is not None:
            with anyio.CancelScope(shield=True):
                await run_in_thread(partial(active.close, to_successor=False))

    def _restart(self, _opened: FastPath) -> None:
        """Restart the cache after the fast path has opened late, so that both share their maps."""
        self._running.cancel()

    async def _open(self) -> _Active:
        """Load the programs. After a failure, retry with a back-off."""
        backoff = Backoff(*_RETRY_S)
        while True:
            try:
                # Do not cancel here. Whatever is opened must be stored, so that close() finds it.
                with anyio.CancelScope(shield=True):
                    maps = await run_in_thread(self._load)
                    self._active = _Active(
                        maps, self._fast.current, self._bridge, self._port, self._vxlan_port
                    )
                    self._failure = ""
                    return self._active
            except (PlatformError, OSError) as err:
                before, self._failure = self._failure, str(err)
                if self._failure != before:
                    await self._log_off_and_clean_up()
            await anyio.sleep(backoff.next_delay())

    async def _log_off_and_clean_up(self) -> None:
        log.info("no flow cache", extra=kv(reason=self.reason))
        with suppress(PlatformError):
            await run_in_thread(remove_leftovers, self._bridge, self._vxlan_port)

    def _load(self) -> FlowMaps:
        # Flows between the containers of one host are cached even without a fast path.
        fast = self._fast.current
        shared = fast.kernel.maps if isinstance(fast, FastPath) else FastMaps()
        return FlowMaps(shared, self._vxlan_port)

    def close(self, *, to_successor: bool) -> None:
        """Return all flows to the ordinary path, and detach the programs. Blocking."""
        if self._active is not None:
            self._active.close(to_successor=to_successor)

    def report(self) -> FlowCacheReport:
        """Return the cache's state and counters."""
        if self._active is None:
            return FlowCacheReport(self.reason)
        maps, devices = self._active.maps, self._active.devices
        delivered = {name: maps.delivered_bytes(at) for name, at in devices.hooked_ports.items()}
        flows, refused = len(self._active.flows), dict(devices.refused_ports)
        no_ipv6 = self._per_packet[1]
        return FlowCacheReport(self.reason, flows, maps.packets, refused, delivered, no_ipv6)

    def off_reason_for(self, name: bytes, *, is_fast: bool) -> str:
        """Return why the flows to and from a peer are not cached; "" if they are."""
        if (reason := self.reason) or self._active is None:
            return reason
        if not is_fast:
            return "the router forwards its frames"
        if (link := self._fast.current.unencrypted_links.get(name)) is None:
            return "its frames are encrypted"
        if refusal := self._active.refusal(Family.of(link[1].target)):
            return refusal
        if untracked := self._active.flows.untracked:
            return f"conntrack does not know the last flow: {untracked}"
        return self._active.devices.refused_peers.get(link[0], "")


class _Active:
    """A flow cache whose programs are loaded."""

    def __init__(
        self, maps: FlowMaps, fast: FastPath | NoFastPath, bridge: str, port: str, vxlan_port: int
    ) -> None:
        self.maps = maps
        self.devices = Devices(maps, bridge, port, vxlan_port)
        self._per_packet: PerPacketReasons = NOT_READ
        self._fast = fast
        self._conntrack = EstablishedFlows()
        self.flows = Flows(maps, self._conntrack)
        self._changes = Changes(everything=True)
        self._polled_at = -math.inf
        self._changed = Trigger()

    def refusal(self, family: Family) -> str:
        """Return why flows and neighbours of an IP family are not cached; "" if they are."""
        return self._per_packet[0] or (self._per_packet[1] if family is Family.IPV6 else "")

    async def run(self, per_packet: PerPacketReasons) -> None:
        admitted = Trigger()
        self._fast.subscribe(self._neighbours_changed)
        self.set_per_packet(per_packet)
        with EventSocket(socket.NETLINK_ROUTE, GROUPS) as events:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._watch, events)
                tasks.start_soon(self._reconcile, events)
                tasks.start_soon(self._admit, admitted)
                tasks.start_soon(self._expire, admitted)

    def close(self, *, to_successor: bool) -> None:
        self.maps.run(on=False)
        for key in self.flows.snapshot():
            self.flows.release(key)
        self._conntrack.close()
        try:
            self.devices.detach_all(to_successor=to_successor)
        except PlatformError as err:
            log.warning("tc filters not removed", extra=kv(err=str(err)))

    def set_per_packet(self, reasons: PerPacketReasons) -> None:
        self._per_packet = reasons
        self.maps.run(on=not reasons[0])
        for key in self.flows.snapshot():
            if self.refusal(family_of(key)):
                self.flows.release(key)
        self._neighbours_changed()

    def _neighbours_changed(self) -> None:
        self._changes.routes = True
        self._changed.set()

    def _list_neighbours(self) -> dict[int, Direction]:
        """Return the neighbours whose flows may be cached, by peer index."""
        links = dict(self._fast.unencrypted_links.values())
        # While the whole cache is off, the uplinks keep their programs, which are stopped.
        if self._per_packet[1] and not self._per_packet[0]:
            return {at: each for at, each in links.items() if Family.of(each.target) is Family.IPV4}
        return links

    async def _watch(self, events: EventSocket) -> None:
        def read(events: EventSocket) -> bool:
            return self._changes.take(events)  # Each round replaces the object in _changes.

        await events.watch(self._changed.set, pause_s=_PAUSE_S / 2, read=read)

    async def _reconcile(self, events: EventSocket) -> None:
        while True:
            self._changes.take(events)
            changes, self._changes = self._changes, Changes()
            neighbours = self._list_neighbours() if changes.routes or changes.everything else None
            if polls := anyio.current_time() >= self._poll_at():
                self._polled_at = anyio.current_time()
            try:
                await run_in_thread(partial(self.devices.update, changes, neighbours, polls=polls))
            except PlatformError as err:
                log.warning("flow cache: devices not read", extra=kv(err=str(err)))
                self._changes.everything = True
                await anyio.sleep(_REFUSED_S)
                continue
            if changes.everything and self._changes.take(events):
                self._changed.set()
            # A netlink dump may skip devices while others are deleted. Dump again if links changed.
            self._changes.everything |= changes.everything and bool(self._changes.links)
            wait_s = self._poll_at() - anyio.current_time()
            await self._changed.wait(
                min(wait_s, _NEW_PORTS_S) if self.devices.has_new_ports else wait_s
            )
            if self._changes.links or self._changes.everything:
                await anyio.sleep(_PAUSE_S)

    def _poll_at(self) -> float:
        if self.flows:
            return self._polled_at + _ACTIVE_S
        return self._polled_at + _REFUSED_S if self.devices.has_refusals else math.inf

    async def _admit(self, admitted: Trigger) -> None:
        while True:
            await anyio.wait_readable(self.maps.reports_fd)
            reports = self.maps.take_reports(_BATCH)
            was_empty = not self.flows
            for key, port in reports.items():
                if not self.refusal(family_of(key)):
                    self.flows.admit(key, port)
            if was_empty and self.flows:
                admitted.set()
                self._polled_at = -math.inf
                self._changed.set()
            await anyio.sleep(len(reports) * _ADMISSION_PAUSE_S)

    async def _expire(self, admitted: Trigger) -> None:
        while True:
            if not self.flows and not self.flows.has_dormant:
                await admitted.wait()
            await anyio.sleep(_EXPIRE_S)
            keys = self.flows.list_due()
            for at in range(0, len(keys), _BATCH):
                self.flows.check(keys[at : at + _BATCH])
                await anyio.lowlevel.checkpoint()
