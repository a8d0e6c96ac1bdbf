"""The chaos test's driver, which injects random faults into the hosts and the underlay.

It starts and stops containers in the meantime. The seed fixes the order of the steps, but their
timing depends on the machine.
"""

from __future__ import annotations

import os
import random
import signal
import time
from collections import Counter, defaultdict
from contextlib import suppress

import anyio
import httpx

from tests.netns.addresses import ask
from tests.netns.support import PASSWORD
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

OPTIONS = (
    *("--full-mesh-limit=4", "--flood-limit=4"),
    *("--ipalloc-range=10.32.0.0/24", "--ipalloc-range6=fd00:32::/96"),
)
#: The processes of the first hosts are never replaced, so that their leaks show.
SPARED = 2
_STEP_S = 4.0
#: On both sides of the time-outs of a link, of retained routes, and of a TCP connection.
_DURATIONS_S = (1, 3, 6, 12, 30)
_NO_UDP = """table inet chaos {
    chain input { type filter hook input priority -10; iifname eth0 meta l4proto udp drop; }
}"""


class Chaos:
    """The faults of one seed.

    ``guests`` are the attached containers, by their DNS names. ``kills`` counts, by host name, how
    often a process or a whole node was killed.
    """

    def __init__(self, lab: Lab, seed: int) -> None:
        self.guests: dict[str, Guest] = {}
        self.kills = Counter[str]()
        self._lab = lab
        self._rng = random.Random(seed)
        self._locks = defaultdict(anyio.Lock)
        self._ended_logs: list[str] = []

    def logs(self) -> list[str]:
        return [*self._ended_logs, *(host.weft.stderr() for host in self._lab.hosts)]

    async def attach(self, host: Host, name: str) -> Guest:
        guest = self._lab.new_guest(host, name)
        try:
            body = {"pid": guest.pid, "timeout_s": 20}
            response = (await ask(host, "POST", f"/attach/{name}", json=body)).raise_for_status()
            form = {"fqdn": f"{name}.weave.local"}
            (await ask(host, "PUT", f"/name/{name}", data=form)).raise_for_status()
        except httpx.HTTPError:
            guest.end()
            raise
        guest.ipv4 = response.json()["Addresses"][0].partition("/")[0]
        self.guests[name] = guest
        return guest

    async def run(self, steps: int) -> None:
        """Begin a fault at each step; return when the last one has ended."""
        rng, hosts = self._rng, self._lab.hosts
        fatal = (self._kill_router, self._kill_control, self._crash, self._restart, self._upgrade)
        passing = (self._freeze, self._block_udp, self._split, self._lose_packets)
        deck = []  # so that a short run has every fault
        async with anyio.create_task_group() as tasks:
            for _ in range(steps):
                deck = deck or rng.sample(fatal + passing, len(fatal + passing))
                fault = deck.pop()
                host = rng.choice(hosts[SPARED:] if fault in fatal else hosts)
                tasks.start_soon(self._inflict, fault, host, rng.choice(_DURATIONS_S))
                for each in rng.sample(hosts, 3):
                    name = f"{each.name}-{rng.randrange(4)}"
                    tasks.start_soon(self._start_or_end, each, name, rng.random() < 0.5)
                await anyio.sleep(_STEP_S)

    async def _inflict(self, fault, host: Host, duration_s: float) -> None:
        async with self._locks[host.name]:
            print(time.strftime("%T"), fault.__name__.strip("_"), host.name, duration_s)
            await fault(host, duration_s)

    async def _start_or_end(self, host: Host, name: str, detaches: bool) -> None:
        async with self._locks[name]:
            guest = self.guests.pop(name, None)
            with suppress(httpx.HTTPError):  # the node is down, and has to clean up by itself
                if guest is None:
                    await self.attach(host, name)
                elif detaches:
                    await ask(host, "DELETE", f"/attach/{name}?all=true")
            if guest is not None:
                guest.end()

    async def _kill_router(self, host: Host, duration_s: float) -> None:
        self.kills[host.name] += 1
        _signal(host.pids("router"), signal.SIGKILL)
        await anyio.sleep(duration_s)

    async def _kill_control(self, host: Host, duration_s: float) -> None:
        self.kills[host.name] += 1
        _signal(host.pids("control"), signal.SIGKILL)
        await anyio.sleep(duration_s)

    async def _crash(self, host: Host, duration_s: float) -> None:
        self._ended_logs.append(host.weft.stderr())
        self.kills[host.name] += 1
        await host.kill_weft()
        await self._start_after(host, duration_s)

    async def _restart(self, host: Host, duration_s: float) -> None:
        assert await host.weft.stop(timeout_s=20) == 0
        self._ended_logs.append(host.weft.stderr())
        await self._start_after(host, duration_s)

    async def _start_after(self, host: Host, duration_s: float) -> None:
        await anyio.sleep(duration_s)
        await host.start_weft(*OPTIONS, peers=self._lab.targets(host), password=PASSWORD)

    async def _upgrade(self, host: Host, duration_s: float) -> None:
        standby = await host.stand_by(*OPTIONS, peers=self._lab.targets(host))
        await anyio.sleep(duration_s)
        self._ended_logs.append(host.weft.stderr())
        await host.hand_over(standby)

    async def _freeze(self, host: Host, duration_s: float) -> None:
        pids = [pid for role in ("launch", "control", "router") for pid in host.pids(role)]
        _signal(pids, signal.SIGSTOP)
        await anyio.sleep(duration_s)
        _signal(pids, signal.SIGCONT)

    async def _block_udp(self, host: Host, duration_s: float) -> None:
        await host.run("nft", _NO_UDP)
        await anyio.sleep(duration_s)
        await host.run("nft", "delete table inet chaos")

    async def _split(self, host: Host, duration_s: float) -> None:
        apart = self._lab.hosts[host.index - 1 :: 3]
        self._lab.split(apart, [each for each in self._lab.hosts if each not in apart])
        await anyio.sleep(duration_s)
        self._lab.heal()

    async def _lose_packets(self, _host: Host, duration_s: float) -> None:
        self._lab.set_loss(0.05)
        await anyio.sleep(duration_s)
        self._lab.set_loss(0)


def _signal(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
