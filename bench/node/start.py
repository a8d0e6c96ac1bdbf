"""A benchmark of a node's start, of the restarts of its processes, and of its idle memory.

An earlier release is measured for comparison. docs/benchmarks/method.md describes the method.
"""

from __future__ import annotations

import compileall
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, Literal

import anyio
import msgspec

from bench.system import usage
from tests import releases
from weftnet.base.errors import WeftError
from weftnet.lab.host import READY_TIMEOUT_S, Host
from weftnet.lab.lab import Lab

REFERENCE: Final = "f00b6b0"
ROUNDS: Final = 7
#: A node is idle so long after it was ready.
_SETTLE_S: Final = 2.0


class StartCosts(msgspec.Struct):
    """The measurements of one node, by the keys of their figures."""

    start_cpu_s: float
    node_pss_mb: float
    #: From launch to the end of the first HTTP request, with all that the start has put off.
    in_use_cpu_s: float
    in_use_pss_mb: float
    router_restart_cpu_s: float
    control_restart_cpu_s: float


class NodeStartResult(msgspec.Struct):
    """The costs by round. Without the git history ``reference`` is empty."""

    ours: list[StartCosts]
    reference: list[StartCosts]


async def run(rounds: int = ROUNDS) -> NodeStartResult:
    """Start nodes of this tree and of the reference in turns.

    Raises:
        WeftError: the lab does not work.
    """
    code = None
    if releases.is_in_history(REFERENCE):
        code = await releases.built(REFERENCE, optimised=True)
        compileall.compile_dir(code, quiet=2)  # as an installation has it
    else:
        print(f"the ratios need git, and a clone that has the commit {REFERENCE}", file=sys.stderr)
    result = NodeStartResult([], [])
    for _ in range(rounds):
        result.ours.append(await _measure(None))
        if code is not None:
            result.reference.append(await _measure(code))
    return result


async def _measure(code: Path | None) -> StartCosts:
    async with Lab(1, containers=0) as lab:
        host = lab.hosts[0]
        host.code = code
        await host.start_weft(peers=[], attach=False)
        supervisor = host.pids("launch")[0]
        start_s = _cpu_s(supervisor)
        await anyio.sleep(_SETTLE_S)
        idle_mb = usage.joint_rss_mb(usage.tree(supervisor))
        await host.report()
        return StartCosts(
            start_s,
            idle_mb,
            _cpu_s(supervisor),
            usage.joint_rss_mb(usage.tree(supervisor)),
            await _restart_s(host, supervisor, "router"),
            await _restart_s(host, supervisor, "control"),
        )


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
