"""This module counts the CPUs that this process can use, given its affinity and cgroup quotas.

Ref: Documentation/admin-guide/cgroup-v2.rst (``cpu.max``), Documentation/scheduler/sched-bwc.rst,
proc_pid_mountinfo(5).
"""

from __future__ import annotations

import math
import os
import re
from functools import lru_cache
from pathlib import Path


def usable_cpus(process: Path = Path("/proc/self")) -> int:
    """Return the number of CPUs in the affinity mask, capped by the lowest quota (rounded up)."""
    groups = _cgroups(process, _text(process / "cgroup"))
    quotas = (quota for group in groups if (quota := _quota(group)))
    return min([len(os.sched_getaffinity(0)), *quotas])


@lru_cache(maxsize=1)  # Cached, because mountinfo has several lines for each container.
def _cgroups(process: Path, membership: str) -> list[Path]:
    """List the directory of the process's CPU cgroup, and those of its visible ancestors."""
    groups, found = {}, list[Path]()
    for line in membership.splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "cpu" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = Path(path)
    for line in _text(process / "mountinfo").splitlines():
        mount, _, filesystem = line.partition(" - ")
        kind, _, options = filesystem.split(" ", 2)
        if kind not in groups or (kind == "cgroup" and "cpu" not in options.split(",")):
            continue
        root, place = (Path(_unescaped(each)) for each in mount.split(" ")[3:5])
        if groups[kind].is_relative_to(root) and ".." not in groups[kind].parts:
            below = groups[kind].relative_to(root)
            found += (place / each for each in (below, *below.parents))
    return found


def _quota(group: Path) -> int:
    """Return the quota of one cgroup in CPUs, rounded up, or 0 if the cgroup has no quota."""
    limits = _text(group / "cpu.max") or " ".join(
        _text(group / f"cpu.cfs_{name}_us") for name in ("quota", "period")
    )
    match limits.split():
        case [quota, period] if quota.isdigit():
            return math.ceil(int(quota) / int(period))
    return 0


def _unescaped(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), field)


def _text(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except OSError:
        return ""
