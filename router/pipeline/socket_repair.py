"""Reopens the sleeve's UDP sockets after an error.

The sockets of one IP family form an SO_REUSEPORT group, in which only the first socket receives
(``native/src/io/udp.c``). An error that is caused from outside, by ``ss -K``, a sockmap or a
security module, can remove a socket from the group. Datagrams then arrive at a socket that nothing
reads. So all sockets are reopened when a send-only socket becomes readable, or when a receiving
socket reports an error. That takes less than a millisecond, and loses only the queued datagrams.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.contract.counters import COUNTER_NAMES, Counter
from weftnet.native.datapath import Datapath
from weftnet.router.pipeline.udp import SleeveSocket

log = logging.getLogger(__name__)

#: Minimum interval between two repairs.
PAUSE_S: Final = 1.0
_COUNTER: Final = COUNTER_NAMES.index(Counter.SOCKET_ERRORS)


class SocketRepair:
    """Reopens the sleeve sockets after an error, then calls ``on_reopened``."""

    def __init__(
        self, datapath: Datapath, udp: SleeveSocket, on_reopened: Callable[[], None]
    ) -> None:
        self._datapath = datapath
        self._udp = udp
        self._on_reopened = on_reopened
        self._repairs = Reconciler(
            "reopen its UDP sockets", self._reopen, pause_s=PAUSE_S, retry_s=(PAUSE_S, PAUSE_S)
        )
        self._reason = ""

    def failed(self, code: int) -> None:
        """Request a repair after an error of a receiving socket."""
        self._reason = os.strerror(code)
        self._repairs.request()

    async def run(self) -> None:
        """Open the sockets again whenever that is needed, until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(keep_running, "watch its UDP sockets", self._watch)
            await self._repairs.run()

    async def _reopen(self) -> None:
        self._datapath.count(_COUNTER, 1)
        self._udp.reopen(self._datapath)
        log.warning("sleeve sockets reopened", extra=kv(reason=self._reason))
        self._on_reopened()

    async def _watch(self) -> None:
        guard = self._udp.guard(self._datapath)
        while True:
            await anyio.wait_readable(guard)
            self._reason = "a socket was unbound from the port"
            self._repairs.request()
            await anyio.sleep(PAUSE_S)
