"""Random faults of hosts, each a method of :class:`HostFaults`."""

from __future__ import annotations

import os
import random
import signal
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import anyio

from tests.netns.addresses import kill, until_up
from tests.netns.support import has_interface
from tests.waiting import until
from weftnet.lab.guest import Guest
from weftnet.lab.host import BRIDGE, Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError, Process

GUESTS_PER_HOST = 2
_DEVICES = (BRIDGE, "vethwe-bridge")


class HostFaults:
    """Hosts whose containers ping each other; ``counts`` has the number of each fault."""

    def __init__(self, lab: Lab, options: Sequence[str], seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self._lab = lab
        self._options = options
        self._rng = random.Random(seed)
        self._guests: dict[Host, list[Guest]] = {host: [] for host in lab.hosts}
        self._number = 0
        self._traffic: dict[Guest, Process] = {}
        self._faults: dict[str, Callable[[Host], Awaitable[object]]] = {
            "port off the bridge": partial(self._of_port, "ip link set {} nomaster"),
            "port down": partial(self._of_port, "ip link set {} down"),
            "port renamed": partial(self._of_port, "ip link set {0} down name x{0:.13} up"),
            "port without hairpin": partial(self._of_port, "bridge link set dev {} hairpin off"),
            "device down": partial(self._of_device, "ip link set {} down"),
            "device deleted": partial(self._of_device, "ip link delete {}"),
            "device renamed": self._rename_device,
            "rules flushed": partial(self._run, "nft flush ruleset"),
            "forwarding refused": partial(self._run, "iptables -P FORWARD DROP"),
            "uplink away": partial(
                self._run, "ip link set eth0 down; sleep 0.5; ip link set eth0 up"
            ),
            "control killed": self._kill_control,
            "router killed": self._kill_router,
            "container replaced": self._replace,
            "host rebooted": self._reboot,
        }

    async def begin(self) -> None:
        """Attach containers on every host."""
        for host in self._lab.hosts:
            await self._fill(host)

    async def strike(self, times: int) -> list[str]:
        """Cause this many faults on random hosts; return their names."""
        happened = []
        for _ in range(times):
            host, what = self._rng.choice(self._lab.hosts), self._rng.choice([*self._faults])
            happened.append(f"{host.name}: {what}")
            self.counts[what] += 1
            try:
                await self._faults[what](host)
            except AssertionError:
                print("failed at", "; ".join(happened))
                await self._describe()
                raise
            await anyio.sleep(self._rng.choice((0.0, 0.0, 0.1, 1.0)))
        return happened

    async def until_together(self, limit_s: float) -> float:
        """Wait until all containers reach each other; return the seconds that took."""
        apart: list[str] = []

        async def together() -> bool:
            apart[:] = await self.apart()
            return not apart

        try:
            return await until(together, "all containers reach each other", timeout_s=limit_s)
        finally:
            if apart:
                print("apart:", ", ".join(apart))
                await self._describe()

    async def _describe(self) -> None:
        """Print the links of all hosts, and the last warnings of their nodes."""
        for host in self._lab.hosts:
            print((await host.run("ip", "-br", "link")).stdout, *host.alarms(20), sep="\n")

    async def apart(self) -> list[str]:
        """Return the pairs of containers of which one does not reach the other."""
        guests = [guest for each in self._guests.values() for guest in each]
        found: list[str] = []

        async def check_pair(one: Guest, other: Guest) -> None:
            with suppress(CommandError):  # it has no route
                if (await one.ping(other, count=1, wait_s=0.5)).ok:
                    return
            found.append(f"{one.name} → {other.name}")

        async with anyio.create_task_group() as tasks:
            for one in guests:
                for other in guests:
                    if one is not other:
                        tasks.start_soon(check_pair, one, other)
        return found

    # --- what happens ----------------------------------------------------------------------------

    async def _run(self, command: str, host: Host) -> None:
        # what is not there just now cannot be damaged
        await host.run("sh", "-c", command, check=False)

    async def _of_port(self, command: str, host: Host) -> None:
        ports = []
        with suppress(FileNotFoundError):  # the bridge is gone just now
            ports = [name for name in host.ports() if name not in _DEVICES]
        if ports:
            await self._run(command.format(self._rng.choice(ports)), host)

    async def _of_device(self, command: str, host: Host) -> None:
        await self._run(command.format(self._rng.choice(_DEVICES)), host)

    async def _rename_device(self, host: Host) -> None:
        """Rename the bridge or the port, and wait until the router has repaired that."""
        name = self._rng.choice(_DEVICES)
        await self._run(f"ip link set {name} down name renamed up", host)
        await until(lambda: has_interface(host, name), f"{name} is back")

    async def _kill_control(self, host: Host) -> None:
        for pid in host.pids("control"):
            os.kill(pid, signal.SIGKILL)

    async def _kill_router(self, host: Host) -> None:
        for pid in host.pids("router"):
            os.kill(pid, signal.SIGKILL)

    async def _replace(self, host: Host) -> None:
        guest = self._guests[host].pop(0)
        self._end(guest)
        await until_up(host)
        await guest.detach("--all")  # as its runtime does
        await self._fill(host)

    async def _reboot(self, host: Host) -> None:
        """Reboot a host: processes, links and rules disappear, and the state file stays."""
        await kill(host)
        while self._guests[host]:
            self._end(self._guests[host].pop())
        for name in _DEVICES:
            await self._run(f"ip link delete {name}", host)
        await self._run("nft flush ruleset", host)
        others = [each.address for each in self._lab.hosts if each is not host]
        await host.start_weft(*self._options, peers=others, attach=False)
        await self._fill(host)

    def _end(self, guest: Guest) -> None:
        if (ping := self._traffic.pop(guest, None)) is not None:
            ping.close()
        guest.end()

    async def _fill(self, host: Host) -> None:
        while len(self._guests[host]) < GUESTS_PER_HOST:
            self._number += 1
            guest = self._lab.new_guest(host, f"{host.name}-{self._number}")
            self._guests[host].append(guest)
            await guest.attach()
            others = [each for guests in self._guests.values() for each in guests]
            target = self._rng.choice(others)
            self._traffic[guest] = guest.spawn("ping", "-nq", "-i0.05", target.ipv4)
