"""A benchmark in which many containers start at once, as after a boot.

One burst runs with a small CPU quota, and one with a slow disk. Each burst uses a new node that has
already attached one container. A failed CNI ADD is not retried.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from bench.containers.plugins import Burst, PodNamespaces
from bench.containers.runtime import start_node
from bench.figures import Figures, at_least
from bench.system import load
from tests.lab.cgroups import confine
from weftnet.base.errors import WeftError
from weftnet.lab import cgroups
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

CORES: Final = 0.7
FLUSH_MS: Final = 300
#: The period of a new cgroup's CPU quota.
_PERIOD_US: Final = 100_000


def _limit_cpu(host: Host) -> None:
    pids = [pid for role in ("launch", "control", "router") for pid in host.pids(role)]
    try:
        group = confine(host.control_group, "cpu", pids)
        quota = group / ("cpu.max" if cgroups.is_v2() else "cpu.cfs_quota_us")
        quota.write_text(str(round(CORES * _PERIOD_US)))
    except OSError as err:
        raise WeftError(f"the node's CPU time cannot be limited by a cgroup: {err}") from err


async def measure(figures: Figures, build: Path, many: int = 250, few: int = 60) -> None:
    """Measure a burst of ``many`` containers with little CPU, and one of ``few`` with a slow disk.

    Raises:
        WeftError: as the function of each burst.
    """
    for name, burst, condition in (
        ("cpu", await _with_little_cpu(many), f"on {CORES} cores"),
        ("disk", await _with_slow_disk(build, few), f"at {FLUSH_MS / 1000} s a flush"),
    ):
        text = f"share of {burst.calls} simultaneous ADDs that succeed, {condition}"
        figures.put(f"burst_{name}_add_share", burst.share, text, form="0.000")
        text = "until the last of them has ended"
        figures.put(f"burst_{name}_s", burst.seconds, text, form="0.0 s")
        figures.details[f"burst_{name}_errors"] = burst.errors
    shares = ("burst_cpu_add_share", "burst_disk_add_share")
    figures.lowest("burst_add_share", shares, "the worse of both shares", at_least(1))


async def _with_little_cpu(count: int) -> Burst:
    """Add ``count`` containers to a node whose processes together may use ``CORES``.

    Raises:
        WeftError: the lab does not work, or an address was given twice.
    """
    async with Lab(1, containers=0) as lab, start_node(lab.hosts[0]) as runtime:
        with PodNamespaces(1) as first, PodNamespaces(count) as pods:
            await runtime.call("ADD", "first", first.path(0))
            _limit_cpu(lab.hosts[0])
            return await runtime.add_at_once(pods)


async def _with_slow_disk(build: Path, count: int) -> Burst:
    """Add ``count`` containers to a node for which each flush takes ``FLUSH_MS``.

    Raises:
        WeftError: the lab does not work, flushes are not delayed, or an address was given twice.
    """
    library = load.compile_tool("slow_flush", build, ["-shared", "-fPIC", f"-DFLUSH_MS={FLUSH_MS}"])
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        lab.namespaces.set_prefix(host.namespace, ["env", f"LD_PRELOAD={library.resolve()}"])
        async with start_node(host) as runtime:
            with PodNamespaces(1) as first, PodNamespaces(count) as pods:
                if await runtime.call("ADD", "first", first.path(0)) * 1000 < FLUSH_MS:
                    raise WeftError("an ADD took less time than one flush of the slow disk")
                return await runtime.add_at_once(pods)
