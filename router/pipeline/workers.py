"""Starts and stops the *workers*: C threads that forward frames instead of the Python pipelines.

The workers (``native/src/workers/``) read the bridge port and the sockets. They run the stages of
:mod:`weftnet.router.pipeline.stages` without Python, and keep a queue for each flow. Python sees
only events, such as heartbeats, and errors on descriptors. This module handles both.

Ref: docs/design/datapath.md#workers.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Callable
from typing import Any, Final

from weftnet.base.errors import CaptureError, PlatformError
from weftnet.base.log import kv
from weftnet.capture.tap_queues import TapQueues
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath
from weftnet.native.sockets import FAMILIES
from weftnet.router.pipeline.pipeline import EventHandler
from weftnet.router.pipeline.reader import ERROR_PAUSE_S
from weftnet.router.pipeline.stages import PortRef
from weftnet.router.pipeline.udp import SleeveSocket

_KINDS: Final = {"tap": lib.WN_PORT_TAP, "packet": lib.WN_PORT_PACKET}


log = logging.getLogger(__name__)

#: Number of workers that share one TAP queue. Reading is only a small part of a worker's work.
_WORKERS_PER_QUEUE: Final = 2


class Workers:
    """The worker threads of a router. ``queue_bytes`` is the total size of their flow queues.

    ``limit`` returns the maximum number of workers. ``request_check`` asks the owner to call
    :meth:`check` in a thread, and then :meth:`follow_check`. ``on_no_threads`` is called when
    :meth:`try_start` or :meth:`restart` cannot start the threads.
    """

    def __init__(
        self,
        datapath: Datapath,
        port_ref: PortRef,
        udp: SleeveSocket,
        *,
        limit: Callable[[], int],
        queue_bytes: int,
        on_events: EventHandler,
        on_port_error: Callable[[CaptureError], None],
        on_socket_error: Callable[[int], None],
        request_check: Callable[[], None],
        on_no_threads: Callable[[], None],
    ) -> None:
        self._datapath = datapath
        self._port_ref = port_ref
        self._port = port_ref.port
        self._udp = udp
        self._find_limit = limit
        self._limit = limit()
        self._queue_bytes = queue_bytes
        self._on_events = on_events
        self._on_port_error = on_port_error
        self._on_socket_error = on_socket_error
        self._request_check = request_check
        self._on_no_threads = on_no_threads
        self._tap_queues = TapQueues(self._port.interface)
        self._tap_fds: tuple[int, ...] = ()
        self._needs_tap_queues = False
        self._refusal = ""
        self._loop = asyncio.get_running_loop()
        self._events = Batch()
        self._c: Any = None
        #: The sources that are paused after an error, with the timer that resumes each, by number.
        self._paused: dict[int, asyncio.TimerHandle] = {}

    def start(self) -> None:
        """Start the threads on the current descriptors of the bridge port and the sockets.

        Raises:
            PlatformError: the process has reached its limit of threads or descriptors.
        """
        port = self._port = self._port_ref.port
        self._tap_fds = self._tap_queues.fds
        self._tap_queues.divert(on=bool(self._tap_fds))
        settings = {
            "port_fd": port.fileno(),
            "kind": _KINDS[port.kind],
            "gso_types": port.gso_types,
            "sockets": self._udp.c[0],
            "workers": self._limit,
            "queue_bytes": self._queue_bytes,
            "n_tap_queues": len(self._tap_fds),
            "tap_queues": list(self._tap_fds),
        }
        started = lib.wn_workers_start(self._datapath.c, ffi.new("wn_workers_settings *", settings))
        if started == ffi.NULL:
            code = ffi.errno
            self._tap_queues.divert(on=False)
            raise PlatformError("start", "the router's threads", os.strerror(code), code)
        self._c = started
        self._loop.add_reader(lib.wn_workers_fd(started), self._on_notified)

    def stop(self) -> None:
        """End the threads, once they have forwarded all frames that they have read."""
        if self._c is None:
            return
        stopped, self._c = self._c, None
        self._loop.remove_reader(lib.wn_workers_fd(stopped))
        while self._paused:
            self._paused.popitem()[1].cancel()
        self._tap_queues.divert(on=False)
        try:
            lib.wn_workers_stop(stopped)
            while lib.wn_workers_take_events(stopped, self._events.c):
                self._on_events(self._events)
        finally:
            lib.wn_workers_free(stopped)

    def close(self, *, to_successor: bool) -> None:
        """Remove the TAP queues, after :meth:`stop`. Blocking."""
        self._tap_queues.close(to_successor=to_successor)

    def check(self) -> None:
        """Update the worker limit, and open or check the TAP queues if needed. Blocking."""
        self._limit = self._find_limit()
        if not self._needs_tap_queues or self._port_ref.port.kind != "tap":
            return
        # If the threads still read earlier TAP queues, ensure() might close those under them. So
        # wait until the threads have restarted.
        if self._tap_fds != self._tap_queues.fds:
            return
        count = min(math.ceil(self._limit / _WORKERS_PER_QUEUE), lib.WN_TAP_QUEUES_MAX)
        try:
            self._tap_queues.ensure(count)
            self._refusal = ""
        except PlatformError as err:
            if str(err) != self._refusal:
                log.info("the workers share one TAP queue", extra=kv(reason=str(err)))
            self._refusal = str(err)

    def follow_check(self) -> None:
        """Apply a new worker limit or new TAP queues, and retry the port after a read error."""
        if self._c is None:
            return
        lib.wn_workers_set_limit(self._c, self._limit)
        if self._tap_fds and not self._tap_queues.fds:
            self._request_check()  # The next check closes the old queues, and may open new ones.
        is_replaced = self._port is not self._port_ref.port or self._tap_fds != self._tap_queues.fds
        if is_replaced or lib.WN_SOURCE_PORT in self._paused:
            self.restart()

    def restart(self) -> None:
        """Restart the threads if they run, so that they use descriptors that were reopened."""
        if self._c is not None:
            self.stop()
            self.try_start()

    def try_start(self) -> None:
        """Start the threads, or call ``on_no_threads`` if that fails."""
        try:
            self.start()
        except PlatformError:
            self._on_no_threads()

    def _on_notified(self) -> None:
        os.eventfd_read(lib.wn_workers_fd(self._c))
        for source in range(lib.WN_SOURCE_TAP_QUEUES + len(self._tap_fds)):
            if code := lib.wn_workers_take_error(self._c, source):
                self._pause(source, code)
        if not self._needs_tap_queues and lib.wn_workers_started(self._c) > _WORKERS_PER_QUEUE:
            self._needs_tap_queues = True
            self._request_check()
        if lib.wn_workers_take_events(self._c, self._events.c):
            self._on_events(self._events)

    def _pause(self, source: int, code: int) -> None:
        self._paused[source] = self._loop.call_later(ERROR_PAUSE_S, self._resume, source)
        if source in (*FAMILIES.values(), lib.WN_SOURCE_STREAMS):
            self._on_socket_error(code)
        else:
            name = self._port.interface
            self._on_port_error(CaptureError("read from", name, os.strerror(code), code))

    def _resume(self, source: int) -> None:
        del self._paused[source]
        lib.wn_workers_resume(self._c, source)
