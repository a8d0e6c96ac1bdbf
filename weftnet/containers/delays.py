"""Finds out why a request about a container is late: the disk, CPU, kernel, or an address."""

from __future__ import annotations

import operator
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from weftnet.containers.attach_queue import AttachQueue
from weftnet.ipam.status import Waiting
from weftnet.state.disk import DiskWatch

#: The second field is the time in ns for which the thread was ready to run, but got no CPU.
#: Ref: Linux, Documentation/scheduler/sched-stats.rst.
_SCHEDSTAT: Final = Path("/proc/thread-self/schedstat")
_SLOW_KERNEL: Final = (
    "the kernel is slow to change network interfaces, as it is while it removes many namespaces"
)


class Usage(NamedTuple):
    """The node's time totals at the monotonic time ``at_s``.

    - ``disk_s``: time spent waiting for the disk.
    - ``cpu_s``: time spent running on a CPU, or waiting for one.
    - ``interfaces_s``: time during which an attach or detach was working on interfaces.
    """

    at_s: float
    disk_s: float
    cpu_s: float
    interfaces_s: float


class Delays:
    """Measures what the node waits for. ``waiting`` lists the requests that lack an address."""

    def __init__(
        self, disk: DiskWatch, queue: AttachQueue, waiting: Callable[[], Iterable[Waiting]]
    ) -> None:
        self._disk = disk
        self._queue = queue
        self._waiting = waiting

    def usage(self) -> Usage:
        """Return the totals so far. Call it in the event loop's thread."""
        cpu_s = time.process_time() + _run_delay_s()
        return Usage(time.monotonic(), self._disk.waited_s(), cpu_s, self._queue.busy_s())

    def cause(self, container: str, since: Usage) -> str:
        """Name what a container's request has spent most of its time on; "" if it is not known."""
        for each in self._waiting():
            if each.ident.partition(":")[0] == container:
                return f"it waits for {each.cause}"
        took_s, disk_s, cpu_s, interfaces_s = map(operator.sub, self.usage(), since, strict=False)
        if max(disk_s, cpu_s) < took_s / 2:
            return _SLOW_KERNEL if interfaces_s >= took_s / 2 else ""
        if disk_s > cpu_s:
            return f"the disk is slow: flushes of {self._disk.path} took {disk_s:.1f} s"
        return "the node is short of CPU time; give it more, or start fewer containers at once"


def _run_delay_s() -> float:
    try:
        return int(_SCHEDSTAT.read_bytes().split()[1]) / 1e9
    except OSError:  # the kernel keeps no such statistics
        return 0.0
