"""Functions that measure the CPU time, wake-ups and memory of running processes.

CPU time is read from the process's CPU clock. Unlike the clock ticks in /proc, that clock resolves
a hundredth of a percent. Unlike a sum over the current threads, it includes threads that have
exited, as idle router workers do.
"""

from __future__ import annotations

import ctypes
import os
import re
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

_PROC = Path("/proc")


@dataclass(slots=True, frozen=True)
class Usage:
    """The CPU time of processes, and the wake-ups of their living threads by thread ID."""

    cpu_ns: int
    wakeups: Counter[int]

    def __sub__(self, before: Usage) -> Usage:
        return Usage(self.cpu_ns - before.cpu_ns, self.wakeups - before.wakeups)


def tree(pid: int) -> list[int]:
    """Return ``pid`` and all its living descendants, parents first."""
    found = [pid]
    for parent in found:
        for task in sorted((_PROC / str(parent) / "task").glob("*")):
            try:
                found += [int(child) for child in (task / "children").read_text().split()]
            except OSError:
                continue
    return found


def command_line(pid: int) -> list[str]:
    """Return the arguments of a process, none if it has ended."""
    try:
        raw = (_PROC / str(pid) / "cmdline").read_bytes()
    except OSError:
        return []
    return [part.decode(errors="replace") for part in raw.split(b"\0") if part]


def usage(pids: Iterable[int]) -> Usage:
    """Return what ``pids`` have used together since their start."""
    cpu_ns, wakeups = 0, Counter[int]()
    for pid in pids:
        cpu_ns += _cpu_ns(pid)
        for task in (_PROC / str(pid) / "task").iterdir():
            try:
                status = (task / "status").read_text()
            except OSError:  # the thread ended meanwhile
                continue
            wakeups[int(task.name)] = _number(status, "voluntary_ctxt_switches")
    return Usage(cpu_ns, wakeups)


def cpu_with_children_ns(pid: int) -> int:
    """Return the CPU time of a process, and that of its ended children, which is in clock ticks."""
    fields = (_PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()
    ticks = sum(map(int, fields[13:15]))  # proc(5): cutime, cstime
    return _cpu_ns(pid) + ticks * 10**9 // os.sysconf("SC_CLK_TCK")


def _cpu_ns(pid: int) -> int:
    clock = ctypes.c_int()
    if code := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(code, os.strerror(code))
    return time.clock_gettime_ns(clock.value)


def rss_mb(pid: int) -> float:
    """Return the resident memory of a process in MB (10^6 bytes)."""
    status = (_PROC / str(pid) / "status").read_text(encoding="utf-8")
    return _number(status, "VmRSS") * 1024 / 1e6


def joint_rss_mb(pids: Iterable[int]) -> float:
    """Return the resident memory of several processes in MB; pages that they share count once.

    Other processes must not use the same files, as is so for those of one container image.
    """
    sums = ((_PROC / str(pid) / "smaps_rollup").read_text(encoding="utf-8") for pid in pids)
    return sum(_number(each, "Pss") for each in sums) * 1024 / 1e6


def rss_peak_mb(pid: int) -> float:
    """Return the highest resident memory of a process so far in MB (10^6 bytes)."""
    status = (_PROC / str(pid) / "status").read_text(encoding="utf-8")
    return _number(status, "VmHWM") * 1024 / 1e6


def _number(status: str, key: str) -> int:
    found = re.search(rf"^{key}:\s*(\d+)", status, re.MULTILINE)
    return int(found.group(1)) if found else 0
