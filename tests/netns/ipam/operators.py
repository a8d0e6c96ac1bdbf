"""Harness that performs random operator actions on lab hosts. A seed makes them repeatable."""

from __future__ import annotations

import random
import shutil
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path

import anyio
import httpx

from tests.netns.addresses import PATIENCE_S, kill, status, until_one_ring, until_up
from tests.waiting import until
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

GUESTS_PER_HOST = 2


class Operators:
    """Operators of hosts that have containers; ``counts`` has the number of each kind of work."""

    def __init__(self, lab: Lab, options: Sequence[str], seed: int) -> None:
        self.counts: Counter[str] = Counter()
        self._lab = lab
        self._options = options
        self._rng = random.Random(seed)
        self._guests: dict[Host, list[Guest]] = {host: [] for host in lab.hosts}
        self._snapshots: dict[Host, Path] = {}
        self._number = 0
        self._work: dict[str, Callable[[Host], Awaitable[object]]] = {
            "machine replaced": self._replace,
            "name changed": self._rename,
            "state deleted": self._wipe,
            "snapshot restored": self._restore,
            "left and came back": self._leave,
            "left together": self._leave_together,
            "removed by force": self._seize,
            "containers replaced": self._renew,
        }

    async def begin(self) -> None:
        """Attach containers on every host."""
        for host in self._lab.hosts:
            await self._fill(host)

    async def work(self) -> str:
        """Do some work on a random host; return its name."""
        host, what = self._rng.choice(self._lab.hosts), self._rng.choice([*self._work])
        self.counts[what] += 1
        await self._work[what](host)
        return f"{host.name}: {what}"

    def check(self) -> None:
        """Check that no two running containers have the same address."""
        holders: defaultdict[str, list[str]] = defaultdict(list)
        for guests in self._guests.values():
            for guest in guests:
                for address in guest.addresses():
                    holders[address].append(guest.name)
        twice = {address: names for address, names in holders.items() if len(names) > 1}
        assert not twice, twice

    async def until_whole(self) -> None:
        """Wait until every host is connected to all others and all have the same ring."""
        others = len(self._lab.hosts) - 1
        for host in self._lab.hosts:
            await until_up(host)

        async def connected() -> bool:
            pages = [await status(host, "connections") for host in self._lab.hosts]
            return all(page.count(" established ") == others for page in pages)

        try:
            await until(connected, "no host is alone", timeout_s=2 * PATIENCE_S, poll_s=0.5)
            await until_one_ring(self._lab.hosts)
        except AssertionError:
            for host in self._lab.hosts:
                print(await status(host), await status(host, "connections"), *host.alarms(20))
            raise

    # --- machines --------------------------------------------------------------------------------

    async def _replace(self, host: Host) -> None:
        """Lose a machine, have all others remove it at the same moment, and start a new one."""
        await self._lose(host)
        async with anyio.create_task_group() as tasks:
            for other in self._others(host):
                tasks.start_soon(self._remove, other, host.peer_name)
        host.peer_name = self._new_name()
        await self._start(host)
        await self._fill(host)

    async def _rename(self, host: Host) -> None:
        """Give a machine a new name while its containers run, and remove the old name."""
        old, host.peer_name = host.peer_name, self._new_name()
        await kill(host)
        self._delete_state(host)
        await self._start(host)
        await self._remove(self._others(host)[0], old)

    async def _wipe(self, host: Host) -> None:
        """Delete the state of a node while its containers run."""
        await kill(host)
        self._delete_state(host)
        await self._start(host)

    async def _restore(self, host: Host) -> None:
        """Restore an older state file while the present containers run."""
        await kill(host)
        new = host.run_path / "snapshot.new"
        shutil.rmtree(new, ignore_errors=True)
        new.mkdir()
        for path in self._state(host):
            shutil.copy2(path, new)
        if (old := self._snapshots.get(host)) is not None:
            self._delete_state(host)
            for path in old.iterdir():
                shutil.copy2(path, host.run_path)
            shutil.rmtree(old)
        self._snapshots[host] = new.rename(host.run_path / "snapshot")
        await self._start(host)

    async def _leave(self, host: Host) -> None:
        """Run ``weft reset``, and start the node again later."""
        self._end_guests(host)
        await host.ask_weft("reset")
        await self._lose(host)
        await anyio.sleep(self._rng.choice((0.0, 2.0)))
        await self._start(host)
        await self._fill(host)

    async def _leave_together(self, host: Host) -> None:
        """Reset all hosts but one at the same time, and start them again."""
        async with anyio.create_task_group() as tasks:
            for other in self._others(host):
                tasks.start_soon(self._leave, other)

    async def _seize(self, host: Host) -> None:
        """Remove a host that still runs, by force."""
        await self._remove(self._others(host)[0], host.peer_name, "--force")

    async def _renew(self, host: Host) -> None:
        for guest in self._guests[host]:
            guest.end()
            await guest.detach("--all")  # as its runtime does
        self._guests[host].clear()
        await self._fill(host)

    # --- how -------------------------------------------------------------------------------------

    def _others(self, host: Host) -> list[Host]:
        return [other for other in self._lab.hosts if other is not host]

    def _new_name(self) -> str:
        self._number += 1
        return f"ce:ff:00:00:{self._number // 256:02x}:{self._number % 256:02x}"

    def _state(self, host: Host) -> list[Path]:
        return [*host.run_path.glob("weft-*")]

    def _delete_state(self, host: Host) -> None:
        for path in self._state(host):
            path.unlink()

    def _end_guests(self, host: Host) -> None:
        for guest in self._guests[host]:
            guest.end()
        self._guests[host].clear()

    async def _lose(self, host: Host) -> None:
        self._end_guests(host)
        if host.weft is not None:
            await kill(host)
        self._delete_state(host)
        if (snapshot := self._snapshots.pop(host, None)) is not None:
            shutil.rmtree(snapshot)

    async def _start(self, host: Host) -> None:
        peers = [other.address for other in self._others(host)]
        await host.start_weft(*self._options, peers=peers, attach=False)

    async def _remove(self, host: Host, name: str, *more: str) -> None:
        with suppress(CommandError, httpx.HTTPError):  # others may have done it, or be away
            await host.ask_weft("rmpeer", *more, name)

    async def _fill(self, host: Host) -> None:
        while len(self._guests[host]) < GUESTS_PER_HOST:
            self._number += 1
            guest = self._lab.new_guest(host, f"{host.name}-{self._number}")
            await guest.attach()
            self._guests[host].append(guest)
