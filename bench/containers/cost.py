"""A benchmark of the CPU time that a node spends when one container starts and ends.

A node does much of that work after the CNI plugin has returned, and batches the work for events
that are close together. The benchmark therefore pauses after each start and each end, and counts
all of the node's CPU time. It then subtracts what the same node uses while idle for equally long.

A host with few containers and a host with many are measured at the same time.
"""

from __future__ import annotations

import statistics
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

import anyio

from bench.containers.plugins import PodNamespaces
from bench.containers.runtime import CniCaller, start_node
from bench.figures import Figures, Rounds, at_most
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
    port's first packets; the long-lived containers and ``settle_s`` outlast that wait.
    """

    many: int = MANY
    pause_s: float = 1.5
    settle_s: float = 35.0
    idle_s: float = 60.0
    brief: Lives = Lives(rounds=5, per_round=4, life_s=1.5)
    long_lived: Lives = Lives(rounds=3, per_round=1, life_s=38.5)


class _Meter:
    """The CPU time of one start and end beyond that of the idle node, by role and round."""

    def __init__(self, host: Host, runtime: CniCaller, schedule: Schedule) -> None:
        self.brief_ms: Rounds = {}
        self.long_lived_ms: Rounds = {}
        self.idle_ms_per_s: dict[str, float] = {}
        self._runtime = runtime
        self._schedule = schedule
        self._pids = {role: host.pids(role)[0] for role in ROLES}
        self._started = 0

    async def run(self, delay_s: float) -> None:
        schedule = self._schedule
        await anyio.sleep(schedule.settle_s + delay_s)
        idle_ms = await self._added_ms(partial(anyio.sleep, schedule.idle_s))
        self.idle_ms_per_s = {role: ms / schedule.idle_s for role, ms in idle_ms.items()}
        await self._rounds(schedule.brief, self.brief_ms)
        await self._rounds(schedule.long_lived, self.long_lived_ms)

    async def _rounds(self, lives: Lives, into: Rounds) -> None:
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
        took_s, idle = anyio.current_time() - begun_s, self.idle_ms_per_s
        return {
            role: ms - before_ms[role] - idle.get(role, 0.0) * took_s
            for role, ms in self._cpu_ms().items()
        }

    def _cpu_ms(self) -> dict[str, float]:
        return {role: usage.cpu_with_children_ns(pid) / 1e6 for role, pid in self._pids.items()}


async def measure(figures: Figures, schedule: Schedule) -> None:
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
    few, many = meters
    state(figures, (few.brief_ms, many.brief_ms), (few.long_lived_ms, many.long_lived_ms))
    figures.details["idle_ms_per_s"] = [few.idle_ms_per_s, many.idle_ms_per_s]


def state(
    figures: Figures, brief: tuple[Rounds, Rounds], long_lived: tuple[Rounds, Rounds]
) -> None:
    """State the CPU time on the host with few and on that with many containers, and its ratio.

    These are means, since a node's periodic work falls unevenly on the rounds.
    """
    for name, hosts, roles, ratio_text in (
        ("attach", brief, ROLES, f"among {MANY} containers ÷ among {FEW}"),
        ("attach_router", brief, ["router"], "that ratio for the router alone"),
        ("attach_control", brief, ["control"], "that ratio for control alone"),
        (
            "attach_lasting",
            long_lived,
            ROLES,
            "that ratio for both, if the container runs for 38 s without traffic",
        ),
        ("attach_lasting_router", long_lived, ["router"], ""),
        ("attach_lasting_control", long_lived, ["control"], ""),
    ):
        is_main = name == "attach"
        few, many = (
            [sum(one) for one in zip(*(host[role] for role in roles), strict=True)]
            for host in hosts
        )
        for count, rounds, text in (
            (FEW, few, f"CPU of router and control for one start and end, among {FEW} containers"),
            (MANY, many, f"the same among {MANY} containers"),
        ):
            key, mean = f"{name}_cpu_{count}_ms", statistics.mean(rounds)
            figures.put(key, mean, text if is_main else "", form="0 ms", rounds=rounds)
        figures.put(
            f"{name}_cpu_{MANY}_over_{FEW}",
            sum(many) / sum(few),
            ratio_text,
            at_most(1.5) if is_main else None,
            rounds=[one / other for one, other in zip(many, few, strict=True)],
        )
