"""Builds the egress and ingress pipelines from their stages, channels and pool of batches.

A pipeline is built from its last stage to its first, because each stage needs the channels into
which it sends. :mod:`weftnet.router.pipeline.stages` shows the order of the stages.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from weftnet.base.late import Late
from weftnet.base.reconciler import keep_running
from weftnet.native.datapath import Batch, Datapath
from weftnet.router.pipeline.channel import Channel, Pool
from weftnet.router.pipeline.stages import (
    Box,
    DatagramSocket,
    Decapsulate,
    Deliver,
    Encapsulate,
    FrameWatch,
    Lookup,
    Open,
    PortRef,
    Recycle,
    Seal,
    Send,
)

#: Number of batches in a pipeline. More would only wait in queues. An empty pool stops the reading,
#: which is the back-pressure.
POOL_SIZE: Final = 4

EventHandler = Callable[[Batch], None]


class Pipeline:
    """The stages of one direction, joined by channels, with their pool of batches."""

    def __init__(self, pool: Pool, entry: Channel, send: Channel) -> None:
        self.pool = pool
        self.entry = entry
        #: The channel of the Send stage, the only stage that the kernel can block.
        self.send = send

    async def serve(self) -> None:
        """Retry the batches that a full socket has blocked, until cancelled."""
        await keep_running("send its waiting datagrams", self.send.serve)


class _Tail:
    """The stages that both pipelines end with: encapsulate, seal, send, recycle."""

    def __init__(
        self,
        datapath: Datapath,
        port_ref: PortRef,
        udp: DatagramSocket,
        box: Box,
        on_events: EventHandler,
        watch: FrameWatch | None,
    ) -> None:
        self.pool = Pool(POOL_SIZE)
        encapsulate = Late[Channel]("the channel of Encapsulate")
        #: Only an ingress pipeline sets this. Egress batches never have datagrams left to unpack.
        self.decapsulate = Late[Channel]("the channel of Decapsulate")
        self.done = Channel(Recycle(self.pool, encapsulate, self.decapsulate))
        self.send = Channel(Send(datapath, udp, self.done, on_events))
        seal = Channel(Seal(box, self.send))
        self.encapsulate = Channel(Encapsulate(datapath, port_ref, seal, self.done, watch))
        encapsulate.set(self.encapsulate)


def build_egress(
    datapath: Datapath,
    port_ref: PortRef,
    udp: DatagramSocket,
    box: Box,
    on_events: EventHandler,
    watch: FrameWatch | None = None,
) -> Pipeline:
    """Build the pipeline from the bridge to the underlay."""
    tail = _Tail(datapath, port_ref, udp, box, on_events, watch)
    lookup = Channel(Lookup(datapath, tail.encapsulate, tail.done, watch))
    return Pipeline(tail.pool, lookup, tail.send)


def build_ingress(
    datapath: Datapath,
    port_ref: PortRef,
    udp: DatagramSocket,
    box: Box,
    on_events: EventHandler,
    watch: FrameWatch | None = None,
) -> Pipeline:
    """Build the pipeline from the underlay to the bridge, and on to other peers."""
    tail = _Tail(datapath, port_ref, udp, box, on_events, watch)
    deliver = Channel(Deliver(datapath, port_ref, tail.encapsulate))
    decapsulate = Channel(Decapsulate(datapath, deliver, tail.done, on_events, watch))
    tail.decapsulate.set(decapsulate)
    return Pipeline(tail.pool, Channel(Open(box, decapsulate)), tail.send)
