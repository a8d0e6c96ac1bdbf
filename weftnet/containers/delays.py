"""Why a request about a container is late: the disk, the CPU, or the wait for an address."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from weftnet.ipam.status import Waiting
from weftnet.state.disk import DiskWatch

#: The second field is the time in ns for which the thread was ready to run, but got no CPU.
#: Ref: Linux, Documentation/scheduler/sched-stats.rst.
_SCHEDSTAT: Final = Path("/proc/thread-self/schedstat")


class Usage(NamedTuple):
    """The total times at the monotonic time ``at_s``: for the disk, and on or waiting for a CPU."""

    at_s: float
    disk_s: float
    cpu_s: float


class Delays:
    """Measures what the node waits for. ``waiting`` lists the requests that lack an address."""

    def __init__(self, disk: DiskWatch, waiting: Callable[[], Iterable[Waiting]]) -> None:
        self._disk = disk
        self._waiting = waiting

    def usage(self) -> Usage:
        """Return the totals so far. Call it in the event loop's thread."""
        return Usage(time.monotonic(), self._disk.waited_s(), time.process_time() + _run_delay_s())

    def cause(self, container: str, since: Usage) -> str:
        """Name what a container's request has spent most of its time on; "" if it is not known."""
        for each in self._waiting():
            if each.ident.partition(":")[0] == container:
                return f"it waits for {each.cause}"
        now = self.usage()
        took_s, disk_s, cpu_s = (after - before for after, before in zip(now, since, strict=True))
        if max(disk_s, cpu_s) < took_s / 2:
            return ""
        if disk_s > cpu_s:
            return f"the disk is slow: flushes of {self._disk.path} took {disk_s:.1f} s"
        return "the node is short of CPU time; give it more, or start fewer containers at once"


def _run_delay_s() -> float:
    try:
        return int(_SCHEDSTAT.read_bytes().split()[1]) / 1e9
    except OSError:  # the kernel keeps no such statistics
        return 0.0
