"""The workers: threads in C that take each batch through all stages while the pipeline is idle.

``native/src/workers.c`` runs the stages of :mod:`weftnet.router.pipeline.stages` in the
same order, without Python. It hands a batch back if the socket is full, work is left over or an
event must be handled. The batch then goes into the channel of the stage where it stopped. While it
waits there, the event loop reads its source, so that no frame overtakes it.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from weftnet.base.errors import PlatformError
from weftnet.base.ip import Family
from weftnet.native import ffi, lib
from weftnet.native.datapath import Batch, Datapath
from weftnet.native.sockets import FAMILIES
from weftnet.router.pipeline.pipeline import Pipeline
from weftnet.router.pipeline.reader import REST_S, Owner, Reader
from weftnet.router.pipeline.sources import CaptureSource, DatagramSource, Poll
from weftnet.router.pipeline.stages import PortRef
from weftnet.router.pipeline.udp import SleeveSocket

_KINDS: Final = {"tap": lib.WN_PORT_TAP, "packet": lib.WN_PORT_PACKET}
_THREADS: Final = {
    "auto": lib.WN_THREADS_AUTO,
    "one": lib.WN_THREADS_ONE,
    "two": lib.WN_THREADS_TWO,
}


@dataclass(slots=True)
class _Direction:
    """A source with its number in C. ``batch`` is set while a thread owns it, and reads."""

    number: int
    source: CaptureSource | DatagramSource
    batch: Batch | None = None
    rest: asyncio.TimerHandle | None = None


class Workers:
    """The threads that read the sources in the place of ``reader``. ``loops`` is ``--loops``."""

    def __init__(
        self,
        datapath: Datapath,
        port_ref: PortRef,
        udp: SleeveSocket,
        capture: CaptureSource,
        datagrams: Mapping[Family, DatagramSource],
        reader: Reader,
        loops: str,
        streams: DatagramSource | None = None,
    ) -> None:
        self._datapath = datapath
        self._port_ref = port_ref
        self._port = port_ref.port
        self._udp = udp
        self._reader = reader
        self._threads = _THREADS[loops]
        self._loop = asyncio.get_running_loop()
        self._c: Any = None
        self._directions = (
            _Direction(lib.WN_WORKERS_PORT, capture),
            *(_Direction(FAMILIES[family], source) for family, source in datagrams.items()),
            *([] if streams is None else [_Direction(lib.WN_WORKERS_STREAMS, streams)]),
        )

    def start(self) -> None:
        """Start the threads on the present descriptors of port and sockets.

        Raises:
            PlatformError: the process may have no more threads or descriptors.
        """
        port = self._port = self._port_ref.port
        fields = [port.fileno(), _KINDS[port.kind], port.joins, self._udp.c[0]]
        settings = ffi.new("wn_workers_settings *", [*fields, self._threads])
        started = lib.wn_workers_start(self._datapath.c, settings)
        if started == ffi.NULL:
            code = ffi.errno
            raise PlatformError("start", "the router's threads", os.strerror(code), code)
        self._c = started
        self._loop.add_reader(lib.wn_workers_fd(started), self._on_results)
        for direction in self._directions:
            self._resume(direction)

    def stop(self) -> None:
        """End the threads, and pass on the batches that they left unfinished."""
        if self._c is None:
            return
        lib.wn_workers_stop(self._c)
        self._loop.remove_reader(lib.wn_workers_fd(self._c))
        results = [lib.wn_workers_result(self._c, each.number) for each in self._directions]
        lib.wn_workers_free(self._c)
        self._c = None
        for direction, result in zip(self._directions, results, strict=True):
            batch = self._take_back(direction)
            if direction.rest is not None:
                direction.rest.cancel()
            if batch is not None and result > 0:
                _pass_on(direction.source.pipeline, batch, result)
            elif batch is not None:
                direction.source.pool.give(batch)

    def check_port(self) -> None:
        """Read the port again if it was replaced or had an error; raises as :meth:`start`."""
        if self._port is not self._port_ref.port or self._directions[0].batch is None:
            self.restart()

    def restart(self) -> None:
        """Restart on descriptors that were reopened; raises as :meth:`start`."""
        if self._c is not None:
            self.stop()
            self.start()

    def _resume(self, direction: _Direction) -> None:
        """Let the threads read a source; while batches wait in its channels, let the reader."""
        if self._c is None or direction.batch is not None:
            return
        pool = direction.source.pool
        if pool.free < pool.size:
            self._reader.assign(direction.source, Owner.EVENT_LOOP)
            # not at once: the reader may be in the middle of a read
            pool.when_free(pool.size, partial(self._loop.call_soon, self._resume, direction))
            return
        self._reader.assign(direction.source, Owner.WORKERS)
        direction.batch = pool.take()
        assert direction.batch is not None
        lib.wn_workers_give(self._c, direction.number, direction.batch.c)

    def _take_back(self, direction: _Direction) -> Batch | None:
        """Take a source from the threads, which have stopped reading it; return their batch."""
        batch, direction.batch = direction.batch, None
        if batch is not None:
            self._reader.assign(direction.source, Owner.NOBODY)
        return batch

    def _on_results(self) -> None:
        os.eventfd_read(lib.wn_workers_fd(self._c))
        for direction in self._directions:
            batch, result = direction.batch, lib.wn_workers_result(self._c, direction.number)
            if batch is None or result == 0:
                continue
            self._take_back(direction)
            if result > 0:
                _pass_on(direction.source.pipeline, batch, result)
            elif direction.source.failed(batch) is Poll.FAILED:
                direction.rest = self._loop.call_later(REST_S, self._resume, direction)
                continue
            self._resume(direction)


def _pass_on(pipeline: Pipeline, batch: Batch, result: int) -> None:
    """Put a batch into the channel that a ``WN_WORKERS_`` result names."""
    batch.more_relay = result == lib.WN_WORKERS_SEND_MORE
    batch.more_frames = result == lib.WN_WORKERS_DELIVER_MORE
    if result in (lib.WN_WORKERS_SEND, lib.WN_WORKERS_SEND_MORE):
        pipeline.send.send(batch)
    elif pipeline.deliver is not None:
        if lib.wn_batch_events(batch.c):
            pipeline.on_events(batch)
        pipeline.deliver.send(batch)
