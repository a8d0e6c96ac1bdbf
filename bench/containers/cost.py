"""A benchmark of the CPU time that a node spends when one container starts and ends.

A node does much of that work after the CNI plugin has returned, and batches the work for events
that are close together. The benchmark therefore pauses after each start and each end, and counts
all of the node's CPU time. It then subtracts what the same node uses while idle for equally long.

A host with few containers and a host with many are measured at the same time.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

import anyio
import msgspec

from bench.containers.plugins import PodNamespaces
from bench.containers.runtime import CniCaller, start_node
from bench.system import load, usage
from weftnet.base.errors import WeftError
from weftnet.lab.host import Host, Role
from weftnet.lab.lab import Lab

FEW: Final = 2
MANY: Final = 250
ROLES: Final[tuple[Role, ...]] = ("router", "control")


@dataclass(slots=True, frozen=True)
class Lives:
    """Containers that start one after the other: so many in each round, each for ``life_s``."""

    rounds: int
    per_round: int
    life_s: float


@dataclass(slots=True, frozen=True)
class Schedule:
    """The lengths of the phases. The measured ones are whole periods of a node's checks, of 60 s.

    A node's debounces and pauses end within ``pause_s``. The flow cache also waits 30 s for a new
    port's first packets; the lasting containers and ``settle_s`` outlast that wait.
    """

    many: int = MANY
    pause_s: float = 1.5
    settle_s: float = 35.0
    idle_s: float = 60.0
    brief: Lives = Lives(rounds=5, per_round=4, life_s=1.5)
    lasting: Lives = Lives(rounds=3, per_round=1, life_s=38.5)


class HostCost(msgspec.Struct):
    """The CPU time of one start and end beyond that of the idle node, by role and round."""

    brief_ms: dict[str, list[float]] = msgspec.field(default_factory=dict)
    lasting_ms: dict[str, list[float]] = msgspec.field(default_factory=dict)
    idle_ms_per_s: dict[str, float] = msgspec.field(default_factory=dict)


class Costs(msgspec.Struct):
    """The costs on the host with ``FEW`` other containers, and on that with ``MANY``."""

    few: HostCost
    many: HostCost


class _Meter:
    """The measurements of one host, which are collected in ``cost``."""

    def __init__(self, host: Host, runtime: CniCaller, schedule: Schedule) -> None:
        self.cost = HostCost()
        self._runtime = runtime
        self._schedule = schedule
        self._pids = {role: host.pids(role)[0] for role in ROLES}
        self._started = 0

    async def run(self, delay_s: float) -> None:
        schedule = self._schedule
        await anyio.sleep(schedule.settle_s + delay_s)
        idle_ms = await self._added_ms(partial(anyio.sleep, schedule.idle_s))
        self.cost.idle_ms_per_s = {role: ms / schedule.idle_s for role, ms in idle_ms.items()}
        await self._rounds(schedule.brief, self.cost.brief_ms)
        await self._rounds(schedule.lasting, self.cost.lasting_ms)

    async def _rounds(self, lives: Lives, into: dict[str, list[float]]) -> None:
        for _ in range(lives.rounds):
            used_ms = await self._added_ms(partial(self._start_and_end, lives))
            load.add_round(into, {role: ms / lives.per_round for role, ms in used_ms.items()})

    async def _start_and_end(self, lives: Lives) -> None:
        due_s = anyio.current_time()
        for _ in range(lives.per_round):
            self._started += 1
            name = f"measured{self._started}"
            with PodNamespaces(1) as pod:
                await self._runtime.call("ADD", name, pod.path(0))
                await anyio.sleep_until(due_s := due_s + lives.life_s)
                await self._runtime.call("DEL", name, pod.path(0))
            await anyio.sleep_until(due_s := due_s + self._schedule.pause_s)

    async def _added_ms(self, work: Callable[[], Awaitable[None]]) -> dict[str, float]:
        """Return each role's CPU time during ``work``, less the idle node's once that is known."""
        begun_s, before_ms = anyio.current_time(), self._cpu_ms()
        await work()
        took_s, idle = anyio.current_time() - begun_s, self.cost.idle_ms_per_s
        return {
            role: ms - before_ms[role] - idle.get(role, 0.0) * took_s
            for role, ms in self._cpu_ms().items()
        }

    def _cpu_ms(self) -> dict[str, float]:
        return {role: usage.cpu_with_children_ns(pid) / 1e6 for role, pid in self._pids.items()}


async def measure(schedule: Schedule) -> Costs:
    """Build the lab, measure both hosts, and remove the lab.

    Raises:
        WeftError: the lab does not work, a call of the plugin failed, or a host lost containers.
    """
    counts = (FEW, schedule.many)
    async with Lab(2, containers=0) as lab, AsyncExitStack() as stack:
        meters, ports = [], []
        for host, count in zip(lab.hosts, counts, strict=True):
            runtime = await stack.enter_async_context(start_node(host))
            pods = stack.enter_context(PodNamespaces(count))
            for number in range(count):
                await runtime.call("ADD", f"resident{number}", pods.path(number))
            meters.append(_Meter(host, runtime, schedule))
            ports.append(set(host.ports()))
        async with anyio.create_task_group() as tasks:
            for place, meter in enumerate(meters):  # the hosts' events alternate
                tasks.start_soon(meter.run, place * schedule.pause_s / 2)
        if any(known - set(host.ports()) for host, known in zip(lab.hosts, ports, strict=True)):
            raise WeftError("a host has lost containers during the measurement")
    return Costs(*(meter.cost for meter in meters))
