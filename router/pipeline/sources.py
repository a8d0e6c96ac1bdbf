"""The sources that feed the pipelines: the bridge port, the sleeve sockets, and the upcall TAP.

A source takes a free batch from the pool, fills it from its descriptor without blocking, and sends
it into the first channel of its pipeline.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from enum import Enum
from typing import Final, Protocol

from weftnet.base.errors import CaptureError
from weftnet.contract.counters import COUNTER_NAMES, Counter
from weftnet.native.datapath import Batch, Datapath, Event
from weftnet.native.fast import FastMaps
from weftnet.router.pipeline.channel import Pool
from weftnet.router.pipeline.pipeline import Pipeline
from weftnet.router.pipeline.stages import DatagramReceiver, PortRef

#: io/udp.c asks for 16 or 64 datagrams at a time, so a shorter read means the socket is drained.
BULK_VLEN: Final = 16
#: A batch holds 16 frames of maximum size, so a shorter read means that the port is drained.
FULL_FRAMES: Final = 16
_BATCHES: Final = COUNTER_NAMES.index(Counter.PIPELINE_BATCHES)


class Poll(Enum):
    """The result of polling a source."""

    EMPTY = "no data, or no free batch"
    FAILED = "the read failed"
    LAST = "the source is drained"
    MORE = "there may be more"


class Source(Protocol):
    """A source that fills batches."""

    pool: Pool

    def fileno(self) -> int:
        """Return the descriptor to poll."""

    def poll(self, *, burst: bool) -> Poll:
        """Fill a batch and send it into the pipeline. Without ``burst``, one item is enough."""


def _enter(datapath: Datapath, pipeline: Pipeline, batch: Batch) -> None:
    """Send a filled batch into the first channel, and count it."""
    pipeline.entry.send(batch)
    datapath.count(_BATCHES, 1)  # Count afterwards, so that counting does not delay the frames.


class CaptureSource:
    """The source of frames captured on the bridge."""

    def __init__(
        self,
        datapath: Datapath,
        port_ref: PortRef,
        pipeline: Pipeline,
        on_error: Callable[[CaptureError], None],
    ) -> None:
        self.pipeline = pipeline
        self.pool = pipeline.pool
        self._datapath = datapath
        self._port_ref = port_ref
        self._on_error = on_error

    def fileno(self) -> int:
        """Return the descriptor of the current bridge port."""
        return self._port_ref.port.fileno()

    def poll(self, *, burst: bool) -> Poll:
        """Read captured frames and send them into the pipeline. Without ``burst``, read one."""
        batch = self.pool.take()
        if batch is None:
            return Poll.EMPTY
        try:
            count = self._port_ref.port.read(self._datapath, batch, burst=burst)
        except CaptureError as err:
            self.pool.give(batch)
            self._on_error(err)
            return Poll.FAILED
        if count == 0:
            self.pool.give(batch)
            return Poll.EMPTY
        _enter(self._datapath, self.pipeline, batch)
        return Poll.MORE if count >= FULL_FRAMES else Poll.LAST


class DatagramSource:
    """The source of the datagrams of one IP family, or of all TCP streams.

    ``on_error`` is called with the errno of a failed read.
    """

    def __init__(
        self,
        datapath: Datapath,
        udp: DatagramReceiver,
        pipeline: Pipeline,
        on_error: Callable[[int], None],
    ) -> None:
        self._on_error = on_error
        self.pipeline = pipeline
        self.pool = pipeline.pool
        self._datapath = datapath
        self._udp = udp

    def fileno(self) -> int:
        """Return the descriptor of the receiving socket."""
        return self._udp.fileno()

    def poll(self, *, burst: bool) -> Poll:  # noqa: ARG002
        """Receive a batch of datagrams, and pass it on."""
        batch = self.pool.take()
        if batch is None:
            return Poll.EMPTY
        count = self._udp.receive(self._datapath, batch)
        if count < 0:
            code = batch.errno
            self.pool.give(batch)
            self._on_error(code)
            return Poll.FAILED
        if count == 0:
            self.pool.give(batch)
            return Poll.EMPTY
        _enter(self._datapath, self.pipeline, batch)
        return Poll.LAST if count < BULK_VLEN else Poll.MORE


class UpcallSource:
    """The source of *upcalls*: VXLAN frames and heartbeats that BPF passes up to the router."""

    def __init__(
        self,
        datapath: Datapath,
        maps: FastMaps,
        fd: int,
        pipeline: Pipeline,
        on_heartbeat: Callable[[Event], None],
    ) -> None:
        self.pool = pipeline.pool
        self.pipeline = pipeline
        self._datapath = datapath
        self._maps = maps
        self._fd = fd
        self._on_heartbeat = on_heartbeat

    def fileno(self) -> int:
        """Return the descriptor of the upcall TAP."""
        return self._fd

    def poll(self, *, burst: bool) -> Poll:  # noqa: ARG002
        """Read a batch. Send its frames into the pipeline, and its heartbeats to the callback."""
        batch = self.pool.take()
        if batch is None:
            return Poll.EMPTY
        got = self._maps.read(self._datapath, batch, self._fd, int(time.monotonic()))
        heartbeats = batch.events() if got > 0 else []
        if got > len(heartbeats):
            _enter(self._datapath, self.pipeline, batch)
        else:
            self.pool.give(batch)
        for event in heartbeats:
            self._on_heartbeat(event)
        if got < 0:
            return Poll.FAILED
        return Poll.LAST if got else Poll.EMPTY
