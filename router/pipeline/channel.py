"""The channels that connect the stages of a pipeline, and the pool of batches.

A channel passes whole batches to a stage. If the stage is idle, ``send`` calls it directly, because
a queue and a task for each stage would cost much throughput and latency. The batch is queued only
if the stage is already running further up the call stack, or is blocked on the kernel. No queue
needs a limit of its own, since the pool bounds them all: without a free batch, nothing is read.

A channel must be used from one event loop only.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Protocol

from weftnet.base.trigger import Trigger
from weftnet.native.datapath import Batch


class Stage(Protocol):
    """One step of a pipeline."""

    def work(self, batch: Batch) -> bool:
        """Process the batch and send it on; return False if the kernel would block.

        A refused batch is offered again after :meth:`ready`.
        """

    async def ready(self) -> None:
        """Wait until the stage may accept a refused batch."""


class Channel:
    """The input of a stage, with a queue of waiting batches."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._waiting: deque[Batch] = deque()
        self._busy = False
        self._blocked = False
        self._wakeup = Trigger()

    @property
    def waiting(self) -> int:
        """Number of batches queued before the stage."""
        return len(self._waiting)

    def send(self, batch: Batch) -> None:
        """Pass a batch to the stage, or queue it while the stage is busy or blocked."""
        if self._busy or self._blocked:
            self._waiting.append(batch)
            return
        self._busy = True
        try:
            if not self._stage.work(batch):
                self._block(batch)
                return
            while self._waiting:
                batch = self._waiting.popleft()
                if not self._stage.work(batch):
                    self._block(batch)
                    return
        finally:
            self._busy = False

    async def serve(self) -> None:
        """Offer refused batches again when the stage is ready. Runs until cancelled."""
        while True:
            if not self._blocked:
                await self._wakeup.wait()
                continue
            await self._stage.ready()
            self._blocked = False
            self.send(self._waiting.popleft())

    def _block(self, batch: Batch) -> None:
        self._waiting.appendleft(batch)
        self._blocked = True
        self._wakeup.set()


class Pool:
    """The free batches of a pipeline. The latest is reused first, while it is in the CPU cache."""

    def __init__(self, size: int) -> None:
        self._free = [Batch() for _ in range(size)]
        self.size = size
        self._waiter: Callable[[], object] | None = None

    def take(self) -> Batch | None:
        """Return a free batch, which the caller then owns; None if capture must wait."""
        return self._free.pop() if self._free else None

    def give(self, batch: Batch) -> None:
        """Put a batch back into the pool."""
        self._free.append(batch)
        if self._waiter is not None:
            call, self._waiter = self._waiter, None
            call()

    def when_free(self, call: Callable[[], object]) -> None:
        """Call ``call`` once, when the next batch is given back. Replace any earlier waiter."""
        self._waiter = call

    @property
    def free(self) -> int:
        """Number of free batches."""
        return len(self._free)
