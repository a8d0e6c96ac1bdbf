"""The timer for MAC addresses that may have moved here; ``native/src/tables/moves.c`` decides."""

from __future__ import annotations

import os
import time
from typing import Final

import anyio

from weftnet.native import lib
from weftnet.native.datapath import Datapath
from weftnet.router.pipeline.pipeline import Pipeline

#: Time to wait for the overlay's copy of a frame, which would prove a loop.
COPY_WAIT_S: Final = 0.2


async def announce_moves(datapath: Datapath, egress: Pipeline) -> None:
    """Send the first frames of moved containers, by which other routers learn of the move."""
    kept = os.eventfd(0)
    lib.wn_moves_watch(datapath.c, kept)
    try:
        while True:
            await anyio.wait_readable(kept)
            batch, taken_s = egress.pool.take(), int(time.monotonic())
            if batch is None:  # the socket is full
                await anyio.sleep(COPY_WAIT_S)
                continue
            os.eventfd_read(kept)
            lib.wn_moves_take(datapath.c, batch.c)
            await anyio.sleep(COPY_WAIT_S)
            lib.wn_moves_confirm(datapath.c, batch.c, taken_s, int(time.monotonic()))
            egress.entry.send(batch)
    finally:
        lib.wn_moves_watch(datapath.c, -1)
        os.close(kept)
