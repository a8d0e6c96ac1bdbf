"""An in-memory bridge port for tests and simulations.

:meth:`FakePort.feed` queues frames to capture; written frames collect in ``delivered``.
"""

from __future__ import annotations

from collections import deque

from tests.native.batch_content import injects_of, put_captured
from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath


class FakePort:
    """A :class:`~weftnet.capture.device.FramePort` without a kernel behind it."""

    kind = "fake"
    interface = "fake0"

    def __init__(self, *, gso_types: int = lib.WN_COALESCE_ALL) -> None:
        self.gso_types = gso_types
        self._waiting: deque[tuple[bytes, bytes]] = deque()
        #: (virtio-net header, frame) in the order they were written.
        self.delivered: list[tuple[bytes, bytes]] = []
        self.closed = False

    def feed(self, frame: bytes, vnet: bytes = b"") -> None:
        """Queue one frame as if a container had sent it."""
        self._waiting.append((vnet, frame))

    def fileno(self) -> int:
        """Return -1, since there is no descriptor: tests run the pipeline step by step."""
        return -1

    def read(self, datapath: Datapath, batch: Batch, *, burst: bool = True) -> int:
        """Move queued frames into the batch until it is full; only the first without ``burst``."""
        batch.reset()
        count = 0
        while self._waiting and (burst or count == 0):
            vnet, frame = self._waiting[0]
            if put_captured(batch, frame, vnet) < 0:
                break
            self._waiting.popleft()
            count += 1
        return count

    def write(self, datapath: Datapath, batch: Batch) -> int:
        """Append copies of the batch's frames for the bridge to ``delivered``."""
        injects = injects_of(batch)
        self.delivered += injects
        return len(injects)

    def close(self) -> None:
        """Mark the port as closed."""
        self.closed = True
