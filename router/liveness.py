"""Detects dead and lossy links by echo requests, in the manner of BFD (RFC 5880).

The state machine is in native/src/echoes/. This module drives it with a timer, and sends its
requests. A *link* is the sleeve side or the VXLAN side of a connection or direct path. It is
identified by the index of the peer's forwarder in the data path, and by its *overlay* (sleeve or
VXLAN). The link's owner calls :meth:`Liveness.watch`, and acts on the link's state.

Each *tick* of the timer is one call into C for all links. Ticks run on the main event loop, because
that loop must act on a change of state anyway. While the loop is busy, no link's time-out advances.

Ref: docs/protocol/echoes.md.
"""

from __future__ import annotations

import asyncio
import math
import select
import time
from collections.abc import Set
from typing import Final, NamedTuple

import anyio

from weftnet.base.signals import Signal
from weftnet.contract.counters import COUNTER_NAMES, Counter
from weftnet.contract.overlays import FAST, SLEEVE, LinkState
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath
from weftnet.router.pipeline.stages import Box, DatagramSocket

TICK_S: Final = lib.WN_ECHO_TICK_MS / 1000
RETRY_S: Final = lib.WN_ECHO_RETRY_MS / 1000
#: Added to each wait for a tick. The event loop's timers may fire slightly early, and a tick must
#: not fall into the previous interval.
_MARGIN_S: Final = 0.003
_RECEIVED: Final = COUNTER_NAMES.index(Counter.RECEIVED_DATAGRAMS)
_OVERLAYS: Final = {SLEEVE: lib.WN_BY_SLEEVE, FAST: lib.WN_BY_VXLAN}


class LinkStatus(NamedTuple):
    """What echoes have shown about a link."""

    state: LinkState
    #: How often the link has been taken out of use, in total.
    silences: int
    #: How often that has happened recently.
    flaps: int
    rtt_us: int
    #: The share of echo requests that were lost; None if it is not known yet.
    loss: float | None
    is_lossy: bool
    #: The link is held down (kept out of use) only because of its loss.
    is_held_for_loss: bool
    #: Both ends have announced that they have no frames for each other.
    is_idle: bool
    #: The time since the last response.
    quiet_s: float = math.inf


class Liveness:
    """The watched links of a router."""

    def __init__(self, datapath: Datapath, udp: DatagramSocket, box: Box) -> None:
        #: Emitted with a forwarder index when one of its links has a new state, or when the
        #: forwarder has become idle or active, or has sent a long frame.
        self.changed = Signal[[int]]()
        #: The packet socket for VXLAN echo requests; -1 until the fast path has started.
        self._vxlan_fd = -1
        self._datapath = datapath
        self._udp = udp
        self._box = box
        self._batch = Batch()
        self._changed = ffi.new("uint16_t[]", lib.WN_FORWARDERS_MAX)
        self._status = ffi.new("wn_link_status *")
        self._uids: dict[tuple[int, str], int] = {}
        self._transit: Set[int] = frozenset()
        self._timer: asyncio.TimerHandle | None = None
        self._sockets = select.poll()
        self._is_retrying = False
        self._received = -1

    def add_socket(self, fd: int) -> None:
        """Register a socket at which responses arrive, so that a tick can detect unread ones."""
        self._sockets.register(fd, select.POLLIN)

    def send_vxlan_requests_by(self, fd: int) -> None:
        """Send the echo requests of VXLAN links through this packet socket from now on."""
        self._vxlan_fd = fd

    def watch(self, forwarder: int, uid: int | None, overlay: str = SLEEVE) -> None:
        """Watch a link whose echoes have this UID, or stop if ``uid`` is None. It is idempotent."""
        if self._uids.get((forwarder, overlay)) == uid:
            return
        if uid is None:
            del self._uids[forwarder, overlay]
            lib.wn_link_unwatch(self._datapath.c, forwarder, _OVERLAYS[overlay])
        else:
            self._uids[forwarder, overlay] = uid
            self.reset(forwarder, overlay)

    def reset(self, forwarder: int, overlay: str = SLEEVE) -> None:
        """Forget the history of a link whose datagrams now take another route."""
        if (uid := self._uids.get((forwarder, overlay))) is not None:
            lib.wn_link_watch(self._datapath.c, forwarder, _OVERLAYS[overlay], uid)
            lib.wn_link_set_transit(self._datapath.c, forwarder, forwarder in self._transit)

    def hold(self, forwarder: int, hold_s: float) -> None:
        """Keep a connection out of use for ``hold_s``, and after that until its next response."""
        lib.wn_link_hold(self._datapath.c, forwarder, round(hold_s * 1000))
        self.changed.emit(forwarder)

    def set_transit(self, forwarders: Set[int]) -> None:
        """Set the forwarders that are probed continuously, even while they have no frames."""
        for each in forwarders ^ self._transit:
            lib.wn_link_set_transit(self._datapath.c, each, each in forwarders)
        self._transit = forwarders

    def suspect(self, forwarder: int) -> None:
        """Probe a neighbour at once, because there is a sign that it may be down."""
        lib.wn_link_suspect(self._datapath.c, forwarder)

    def status(self, forwarder: int, overlay: str = SLEEVE) -> LinkStatus:
        """Return the status of a link."""
        found = self._status
        lib.wn_link_get_status(self._datapath.c, forwarder, _OVERLAYS[overlay], found)
        return LinkStatus(
            LinkState(found.state),
            found.silences,
            found.flaps,
            found.rtt_us,
            None if found.loss_permille < 0 else found.loss_permille / 1000,
            bool(found.is_lossy),
            bool(found.is_left),
            bool(found.is_idle),
            math.inf if found.quiet_ms < 0 else found.quiet_ms / 1000,
        )

    def take_long(self, forwarder: int) -> bool:
        """Return whether a forwarder may have sent long frames since the last call.

        This also works for a forwarder that is not watched.
        """
        return bool(lib.wn_link_take_long(self._datapath.c, forwarder))

    def state(self, forwarder: int, overlay: str = SLEEVE) -> LinkState:
        """Return the state of a link; UNKNOWN if it is not watched."""
        return self.status(forwarder, overlay).state

    def announce_pause(self) -> None:
        """Tell the peers to expect a short silence, because this router is about to hand over."""
        lib.wn_echoes_announce_pause(self._datapath.c, self._batch.c)
        self._send()

    def tick(self) -> float:
        """Send the requests that are due and emit :attr:`changed`; return the next interval."""
        if self._is_retrying and self._is_reader_starved():
            return RETRY_S
        got = lib.wn_echoes_tick(self._datapath.c, self._batch.c, self._vxlan_fd, self._changed)
        self._send()
        for index in range(got & ~lib.WN_MORE):
            self.changed.emit(self._changed[index])
        self._is_retrying = bool(got & lib.WN_MORE)
        return RETRY_S if self._is_retrying else TICK_S

    async def run(self) -> None:
        """Tick until cancelled. Ticks are callbacks of the loop, which cost less than a task."""
        try:
            self._on_timer(asyncio.get_running_loop())
            await anyio.sleep_forever()
        finally:
            if self._timer is not None:
                self._timer.cancel()

    def _on_timer(self, loop: asyncio.AbstractEventLoop) -> None:
        interval_s = TICK_S
        try:
            interval_s = self.tick()
        finally:
            # Schedule the next tick even after an exception, which the event loop may only log.
            # Otherwise all links would keep their current state forever.
            wait_s = interval_s - time.monotonic() % interval_s + _MARGIN_S
            self._timer = loop.call_later(wait_s, self._on_timer, loop)

    def _is_reader_starved(self) -> bool:
        """Return whether datagrams are queued and none has been read since the last call."""
        before, self._received = self._received, self._datapath.counters()[_RECEIVED]
        return before == self._received and bool(self._sockets.poll(0))

    def _send(self) -> None:
        """Send the batch. A request that the kernel refuses counts as lost."""
        if lib.wn_batch_msgs(self._batch.c):
            self._box.seal(self._batch)
            self._udp.send(self._datapath, self._batch)
