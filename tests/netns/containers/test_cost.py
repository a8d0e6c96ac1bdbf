"""Tests that starting or ending a container costs the same however many containers the host has.

The cost is the number of function calls in the real processes, on the container's host and on
another host. Decoding one netlink message or record takes dozens of calls.
"""

from __future__ import annotations

import functools
import os
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from tests.cni.calls.runtime import STUB, Pod
from tests.netns.containers.cni_calls import call
from tests.netns.support import netns
from tests.waiting import until
from weftnet.contract.flow_cache import BUSY_BYTES
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [*netns(600), pytest.mark.daily]

FEW, MANY = 2, 250
ROUNDS = 5
#: Longer than the pauses of all tasks that follow a container's start or end.
_DEFERRED_S = 1.2
#: The number of rounds in which a task handles a burst of notifications depends on timing.
_SPREAD = 1.5
_COUNTING = """
import mmap, os, sys, threading

path = f"{directory}/{{os.getpid()}}"
with open(path, "w+b") as file:
    file.truncate(8)
    calls = memoryview(mmap.mmap(file.fileno(), 8)).cast("Q")

def count(*_):
    calls[0] += 1

sys.setprofile(count)
threading.setprofile(count)
"""


def _counters(lab: Lab, directory: Path) -> dict[str, Path]:
    """Return the file in which each process counts, which is named after its id in the lab."""
    found = {}
    for host in lab.hosts:
        for role in ("router", "control"):
            status = Path(f"/proc/{host.pids(role)[0]}/status").read_text()
            line = next(each for each in status.splitlines() if each.startswith("NSpid:"))
            found[f"{role} of {host.name}"] = directory / line.split()[-1]
    return found


async def _is_settled(lab: Lab, size: int) -> bool:
    """Return whether the work that follows the start of the host's containers is over."""
    host, other = lab.hosts
    # the bridge notifies of a port once more when its forward delay ends, also without STP
    timers = await host.run("sh", "-c", "cat /sys/class/net/weave/brif/*/forward_delay_timer")
    if any(map(int, timers.stdout.split())):
        return False
    cache = (await host.report())["FlowCache"]
    decided = len(cache["DeliveredBytes"]) + len(cache["RefusedPorts"])
    is_waiting = cache["Enabled"] and decided < size
    return not is_waiting and f"Entries: {size}\n" in await other.weft_status()


async def test_a_start_and_an_end_cost_the_same_on_a_full_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(_COUNTING.format(directory=tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    plugin = tmp_path / "weave-net"
    plugin.symlink_to(STUB)

    async def run(host: Host, command: str, pod: Pod) -> None:
        names = {"aliases": {"weave": [pod.container]}}
        work = functools.partial(call, plugin, host, command, pod, runtimeConfig=names)
        assert (await anyio.to_thread.run_sync(work)).status == 0

    async def least_work(host: Host, counters: dict[str, Path]) -> dict[str, int]:
        """Count several rounds, since periodic work falls into some."""

        def read() -> list[int]:
            return [int.from_bytes(each.read_bytes(), sys.byteorder) for each in counters.values()]

        rounds = []
        for number in range(ROUNDS):
            with closing(Pod(f"brief{number}")) as pod:
                before = read()
                for command in ("ADD", "DEL"):
                    await run(host, command, pod)
                    await anyio.sleep(_DEFERRED_S)
                rounds.append([now - then for now, then in zip(read(), before, strict=True)])
        return dict(zip(counters, map(min, zip(*rounds, strict=True)), strict=True))

    async with Lab(nodes=2, containers=0) as lab:
        await lab.start_weft()
        host = lab.hosts[0]
        await host.wait_established(1)
        (own,) = await host.expose()
        counters, work = _counters(lab, tmp_path), {}
        with ExitStack() as pods:
            for first, size in ((0, FEW), (FEW, MANY)):
                for number in range(first, size):
                    await run(host, "ADD", pod := pods.enter_context(closing(Pod(f"c{number}"))))
                    # the flow cache then takes the port, and no longer polls its counter
                    pod.run("ping", "-c", "1", "-w", "20", "-s", str(BUSY_BYTES), own)
                await until(functools.partial(_is_settled, lab, size), timeout_s=90, poll_s=1)
                work[size] = await least_work(host, counters)
    for process, few in work[FEW].items():
        assert 0 < work[MANY][process] < few * _SPREAD + MANY, (process, work)
