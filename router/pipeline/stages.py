"""The stages of the two pipelines. Each stage processes a whole batch in one call into C.

Egress:   capture → Lookup → Encapsulate → Seal → Send → Recycle
Ingress:  receive → Open → Decapsulate → Deliver → Encapsulate → Seal → Send → Recycle

Seal encrypts and Open decrypts. The ingress pipeline continues after Deliver in order to relay
frames to other peers. A *message* is one outgoing datagram, or several that use UDP GSO.

Encapsulate and Decapsulate may run out of room in a batch, and then leave work in it (WN_MORE).
Recycle returns such a batch to that stage. By then the batch's earlier messages have been sent, so
their memory can be reused.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Protocol

import anyio
import anyio.lowlevel

from weftnet.base.late import Late
from weftnet.capture.device import FramePort
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath
from weftnet.router.pipeline.channel import Channel, Pool

_MORE: int = lib.WN_MORE


class DatagramReceiver(Protocol):
    """A socket at which datagrams arrive; see :mod:`weftnet.router.pipeline.udp`."""

    def receive(self, datapath: Datapath, batch: Batch) -> int:
        """Fill the batch without blocking; return the number of datagrams, negative on an error."""

    def fileno(self) -> int:
        """Return the descriptor to poll for datagrams; -1 for none."""


class DatagramSocket(Protocol):
    """The sleeve sockets as the stages see them; see :mod:`weftnet.router.pipeline.udp`."""

    def send(self, datapath: Datapath, batch: Batch) -> bool:
        """Send the batch's messages; return False if some must wait for :meth:`writable`."""

    async def writable(self) -> None:
        """Wait until the sockets may take more datagrams."""


class Box(Protocol):
    """The encryption of whole batches; see :mod:`weftnet.crypto`."""

    def seal(self, batch: Batch) -> None:
        """Encrypt the messages of a batch in place, just before sending."""

    def open(self, batch: Batch) -> None:
        """Decrypt the datagrams of a batch in place, just after receiving."""


class FrameWatch(Protocol):
    """An observer of every frame; see :mod:`weftnet.router.pipeline.packet_log`."""

    def looked_up(self, batch: Batch) -> None:
        """Handle captured frames after their destination was looked up."""

    def encapsulated(self, batch: Batch) -> None:
        """Handle frames after each was packed into a message or dropped."""

    def decapsulated(self, batch: Batch) -> None:
        """Handle received frames after their destination was looked up."""


class PortRef:
    """A reference to the bridge port in use. The port is replaced when its device is re-created."""

    __slots__ = ("port",)

    def __init__(self, port: FramePort) -> None:
        self.port = port


class _Immediate:
    """A stage that never blocks."""

    async def ready(self) -> None:
        """Return at once, as the stage never blocks."""
        await anyio.lowlevel.checkpoint()


class Lookup(_Immediate):
    """The stage that learns source MACs, looks up destinations, and drops host-local frames.

    Ref: docs/protocol/sleeve.md#captured-frames.
    """

    def __init__(
        self, datapath: Datapath, out: Channel, done: Channel, watch: FrameWatch | None
    ) -> None:
        self._datapath = datapath.c
        self._out = out
        self._done = done
        self._watch = watch

    def work(self, batch: Batch) -> bool:
        """Look up the batch's frames. Recycle the batch if no frame is for another peer."""
        going = lib.wn_lookup(self._datapath, batch.c, int(time.monotonic()))
        if self._watch is not None:
            self._watch.looked_up(batch)
        (self._out if going else self._done).send(batch)
        return True


class Encapsulate(_Immediate):
    """The stage that segments, fragments and packs frames, and sends ICMP "too big" errors.

    Ref: docs/protocol/sleeve.md#sending-frames.
    """

    def __init__(
        self,
        datapath: Datapath,
        port_ref: PortRef,
        out: Channel,
        done: Channel,
        watch: FrameWatch | None,
    ) -> None:
        self._datapath = datapath
        self._port_ref = port_ref
        self._out = out
        self._done = done
        self._watch = watch

    def work(self, batch: Batch) -> bool:
        """Pack the batch's frames into messages; recycle the batch if there is nothing to send."""
        got = lib.wn_encap(self._datapath.c, batch.c, int(time.monotonic()))
        batch.more_relay = bool(got & _MORE)
        if self._watch is not None and not batch.more_relay:
            self._watch.encapsulated(batch)
        if lib.wn_batch_injects(batch.c):
            self._port_ref.port.write(self._datapath, batch)
        (self._out if got else self._done).send(batch)
        return True


class Seal(_Immediate):
    """The stage that encrypts messages."""

    def __init__(self, box: Box, out: Channel) -> None:
        self._box = box
        self._out = out

    def work(self, batch: Batch) -> bool:
        """Encrypt the whole batch in place."""
        self._box.seal(batch)
        self._out.send(batch)
        return True


class Open(_Immediate):
    """The stage that decrypts datagrams."""

    def __init__(self, box: Box, out: Channel) -> None:
        self._box = box
        self._out = out

    def work(self, batch: Batch) -> bool:
        """Decrypt the whole batch in place."""
        self._box.open(batch)
        self._out.send(batch)
        return True


class Send:
    """The stage that sends datagrams onto the underlay, many per system call."""

    def __init__(
        self,
        datapath: Datapath,
        udp: DatagramSocket,
        done: Channel,
        on_events: Callable[[Batch], None],
    ) -> None:
        self._datapath = datapath
        self._udp = udp
        self._done = done
        self._on_events = on_events

    def work(self, batch: Batch) -> bool:
        """Send the batch's datagrams; return False if the socket is full and some are left."""
        if not self._udp.send(self._datapath, batch):
            return False
        if lib.wn_batch_events(batch.c):
            self._on_events(batch)
        self._done.send(batch)
        return True

    async def ready(self) -> None:
        """Wait until the socket takes datagrams again."""
        await self._udp.writable()


class Decapsulate(_Immediate):
    """The stage that turns datagrams into frames and finds the destination of each.

    Ref: docs/protocol/sleeve.md#received-frames.
    """

    def __init__(
        self,
        datapath: Datapath,
        out: Channel,
        done: Channel,
        on_events: Callable[[Batch], None],
        watch: FrameWatch | None,
    ) -> None:
        self._watch = watch
        self._datapath = datapath.c
        self._out = out
        self._done = done
        self._on_events = on_events

    def work(self, batch: Batch) -> bool:
        """Unpack the batch's datagrams; report special frames as events."""
        got = lib.wn_decap(self._datapath, batch.c, int(time.monotonic()))
        batch.more_frames = bool(got & _MORE)
        if self._watch is not None:
            self._watch.decapsulated(batch)
        if lib.wn_batch_events(batch.c):
            self._on_events(batch)
        (self._out if got else self._done).send(batch)
        return True


class Deliver(_Immediate):
    """The stage that coalesces segments and writes frames to the bridge.

    It passes the frames that must be relayed to the next stage.
    """

    def __init__(self, datapath: Datapath, port_ref: PortRef, out: Channel) -> None:
        self._datapath = datapath
        self._port_ref = port_ref
        self._out = out

    def work(self, batch: Batch) -> bool:
        """Write the frames for this host to the bridge, with one call per frame or super-frame."""
        port = self._port_ref.port
        if lib.wn_coalesce(self._datapath.c, batch.c, port.gso_types):
            port.write(self._datapath, batch)
        self._out.send(batch)
        return True


class Recycle(_Immediate):
    """The last stage. It returns a batch to the stage that left work in it, or else to the pool.

    The channels of those stages are built after this stage, so they are given as ``Late``
    references, which are filled in later.
    """

    def __init__(self, pool: Pool, encapsulate: Late[Channel], decapsulate: Late[Channel]) -> None:
        self._pool = pool
        self._encapsulate = encapsulate
        self._decapsulate = decapsulate

    def work(self, batch: Batch) -> bool:
        """Return the batch to the stage that left work in it, or else to the pool.

        Encapsulate comes before Decapsulate, because unpacking more datagrams would overwrite the
        frames that are still to be relayed.
        """
        if batch.more_relay:
            self._encapsulate.get().send(batch)
        elif batch.more_frames:
            self._decapsulate.get().send(batch)
        else:
            self._pool.give(batch)
        return True
