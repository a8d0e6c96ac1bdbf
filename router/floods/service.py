"""The shell between control and ``native/src/floods``: settings in, listeners and claims out.

Nothing here runs for a frame: C reports only changes, and is asked at most every 50 ms.
"""

from __future__ import annotations

import logging
import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import anyio
import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.log import kv
from weftnet.contract.floods import GROUPS_MAX
from weftnet.contract.ipc import AddressesClaimed, FloodSettings, FloodUpdate, Listeners, ToControl
from weftnet.native.datapath import VNET_LEN, Datapath
from weftnet.native.floods import FloodTable, Snooped
from weftnet.router.floods.querier import INTERVAL_S, Querier, Step, igmp_query, mld_query

_PAUSE_S: Final = 0.05
_LEARNING: Final = Listeners(None, "the router is asking its containers")

log = logging.getLogger(__name__)


class Floods:
    """The router's part of limiting floods. Until control says otherwise, all is flooded."""

    def __init__(self, datapath: Datapath, emit: Callable[[ToControl], None]) -> None:
        self.table = FloodTable(datapath)
        self._emit = emit
        self._settings: FloodSettings | None = None
        self._querier = Querier()
        self._reported: Listeners | None = None
        self._wake: int | None = None

    def update(self, message: FloodUpdate) -> None:
        """Apply a message of control.

        Raises:
            RemoteProtocolError: the message is malformed.
        """
        try:
            self.table.update(message.removed, message.added, replace=message.replace)
        except ValueError as err:
            raise RemoteProtocolError(f"control link: {err}") from err
        if message.settings == self._settings:
            return
        self._settings = settings = message.settings
        fields = {} if settings is None else msgspec.structs.asdict(settings)
        self.table.configure(enabled=settings is not None, **fields)
        if settings is None or not settings.snoops:
            self._querier.stop()
            self._reported = None
        if self._wake is not None:
            os.eventfd_write(self._wake, 1)

    def control_lost(self) -> None:
        """Flood everything, since nobody keeps the table current."""
        self.update(FloodUpdate(None, replace=True))

    async def run(self, port_fd: Callable[[], int]) -> None:
        """Query the bridge, and report to control, until cancelled."""
        self._wake = wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.table.watch(wake)
        try:
            while True:
                deadline = self._poll(port_fd(), time.monotonic())
                await anyio.sleep(_PAUSE_S)
                with anyio.move_on_after(max(0.0, deadline - time.monotonic())):
                    await anyio.wait_readable(wake)
                with suppress(BlockingIOError):
                    os.eventfd_read(wake)
        finally:
            self._wake = None
            self.table.watch(None)
            os.close(wake)

    def _poll(self, port_fd: int, now: float) -> float:
        """Do what is due; return the time for the next call."""
        if self._settings is None:
            return math.inf
        snooped = self.table.snooped(now)
        if claims := self.table.take_claims():
            self._emit(AddressesClaimed(claims))
        if not self._settings.snoops:
            return math.inf
        querier = self._querier
        if snooped.router:
            querier.stop()
        else:
            querier.start(now)
        step = querier.poll(now)
        if step is Step.QUERY:
            self._query(port_fd, now)
        elif step is Step.SWEEP:
            self.table.sweep(querier.queried_at, now)
            snooped = self.table.snooped(now)
        if snooped.left:
            querier.listener_left(now)
        if (listeners := self._listeners(snooped)) != self._reported:
            self._reported = listeners
            self._emit(listeners)
        return min(querier.deadline, now + INTERVAL_S)

    def _query(self, port_fd: int, now: float) -> None:
        try:
            for frame in (igmp_query(), mld_query()):
                os.write(port_fd, bytes(VNET_LEN) + frame)
        except OSError as err:  # the port is down, or being replaced
            log.debug("cannot query listeners", extra=kv(err=err.strerror))
            self._querier.stop()
            self._querier.start(now)

    def _listeners(self, snooped: Snooped) -> Listeners:
        groups = {each.group for each in (*snooped.joined, *snooped.left)}
        if snooped.router:
            return Listeners(None, "a multicast router is on the bridge")
        if snooped.overflow or len(groups) > GROUPS_MAX:
            return Listeners(None, "containers have joined too many groups")
        return Listeners(tuple(sorted(groups))) if self._querier.has_learned else _LEARNING
