"""A benchmark of a node's start, of the restarts of its processes, and of its idle memory.

docs/benchmarks/method.md describes the method.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import anyio

from bench.figures import Figures, Rounds
from bench.system import usage
from bench.system.load import add_round
from weftnet.base.errors import WeftError
from weftnet.lab.host import READY_TIMEOUT_S, Host
from weftnet.lab.lab import Lab

ROUNDS: Final = 7
#: A node is idle so long after it was ready.
_SETTLE_S: Final = 2.0


async def run(rounds: int = ROUNDS) -> Figures:
    """Start a new node in each round.

    Raises:
        WeftError: the lab does not work.
    """
    found: Rounds = {}
    for _ in range(rounds):
        add_round(found, await _measure())
    figures = Figures()
    for key, text, form in (
        ("start_cpu_s", "CPU time of a node from launch to ready", "0.00 s"),
        ("in_use_cpu_s", "the same up to the first HTTP response", "0.00 s"),
        ("router_restart_cpu_s", "CPU time for a router's restart", "0.00 s"),
        ("control_restart_cpu_s", "CPU time for control's restart", "0.00 s"),
        ("node_pss_mb", "PSS of an idle node's processes", "0 MB"),
        ("in_use_pss_mb", "the same after an HTTP request", "0 MB"),
    ):
        figures.median(key, found[key], text, form=form)
    return figures


async def _measure() -> dict[str, float]:
    async with Lab(1, containers=0) as lab:
        host = lab.hosts[0]
        await host.start_weft(peers=[], attach=False)
        supervisor = host.pids("launch")[0]
        found = {"start_cpu_s": _cpu_s(supervisor)}
        await anyio.sleep(_SETTLE_S)
        found["node_pss_mb"] = usage.joint_rss_mb(usage.tree(supervisor))
        await host.report()  # the node now loads all that its start has put off
        found["in_use_cpu_s"] = _cpu_s(supervisor)
        found["in_use_pss_mb"] = usage.joint_rss_mb(usage.tree(supervisor))
        found["router_restart_cpu_s"] = await _restart_s(host, supervisor, "router")
        found["control_restart_cpu_s"] = await _restart_s(host, supervisor, "control")
    return found


async def _restart_s(host: Host, supervisor: int, role: Literal["control", "router"]) -> float:
    """Kill a process; return the node's CPU time until it is idle again."""
    before_s = _cpu_s(supervisor)
    (host.kill_control if role == "control" else host.kill_router)()
    with anyio.move_on_after(READY_TIMEOUT_S):
        last_s = before_s
        while True:
            await anyio.sleep(0.5)
            if (now_s := _cpu_s(supervisor)) - last_s < 0.02 and host.pids(role):
                return now_s - before_s
            last_s = now_s
    raise WeftError(f"{role} does not come back: {host.alarms()}")


def _cpu_s(supervisor: int) -> float:
    """Return the CPU time of a node's processes, with those that have ended, such as nft."""
    ticks = 0
    for pid in usage.tree(supervisor):
        with suppress(OSError):  # proc(5): utime, stime, cutime, cstime
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")
