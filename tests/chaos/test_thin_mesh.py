"""Tests that an encrypted thin mesh with limited floods recovers from seeded random faults."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack
from pathlib import Path

import anyio

from bench.system.usage import rss_mb
from tests.chaos.faults import OPTIONS, SPARED, Chaos
from tests.lab.numbered import BROADCAST, GROUP, NumberedTraffic, join_group
from tests.netns.addresses import ask
from tests.netns.support import PASSWORD, http_get, netns
from tests.waiting import until
from weftnet.lab.lab import Lab

SEED = int(os.environ.get("WEFT_CHAOS_SEED", "1"))
STEPS = int(os.environ.get("WEFT_CHAOS_STEPS", "27"))
NODES = int(os.environ.get("WEFT_CHAOS_NODES", "7"))
#: From the end of the last fault: until frames arrive, and until all other state is right.
FRAMES_S, STATE_S = 60, 90

pytestmark = netns(600 + 10 * STEPS)


async def until_none(find, deadline: float) -> None:
    while found := await find():
        assert time.monotonic() < deadline, f"seed {SEED}, {find.__name__}: {found}"
        await anyio.sleep(1)
    print(time.strftime("%T"), f"no {find.__name__}")


def resources(lab: Lab) -> dict[str, float]:
    """Return the memory and open files of the processes that live through the run."""
    found = {}
    for host in lab.hosts[:SPARED]:
        for role in ("control", "router"):
            (pid,) = host.pids(role)
            found[f"MB of {role} {pid}"] = rss_mb(pid)
            found[f"files of {role} {pid}"] = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    return found


class Checks:
    """Each method returns what is wrong. ``listeners`` have joined the group before the faults."""

    def __init__(self, lab: Lab, chaos: Chaos, listeners) -> None:
        self._hosts, self._guests, self._listeners = lab.hosts, chaos.guests, listeners
        self._kills = chaos.kills

    async def losses_or_duplicates(self) -> list:
        guests, flows = list(self._guests.values()), []
        for ends, destinations in (
            (guests, [BROADCAST, *(each.ipv4 for each in guests)]),
            (self._listeners, [GROUP]),
        ):
            with NumberedTraffic(ends, destinations, per_s=3) as traffic:
                await anyio.sleep(1)
            flows += traffic.flows()
        return [each for each in flows if each.lost or each.doubled][:10]

    async def wrong_names(self) -> list:
        expected, found = {(name, each.ipv4) for name, each in self._guests.items()}, []
        for host in self._hosts:
            rows = map(str.split, (await http_get(host, "/status/dns")).splitlines())
            names = {(row[0], row[1]) for row in rows if row[1].startswith("10.")}
            found += [(host.name, each) for each in names ^ expected]
        return found

    async def leaks(self) -> list:
        audits = [(await ask(host, "GET", "/audit")).json() for host in self._hosts]
        return [each for audit in audits for each in audit["Leaks"] + audit["Problems"]]

    async def warnings(self) -> list:
        """Return all warnings, except process-restarted on a host that the test killed twice."""
        return [
            (host.name, each)
            for host in self._hosts
            for each in (await host.report())["WarningDetails"] or ()
            if each["Code"] != "process-restarted" or self._kills[host.name] < 2
        ]


async def test_all_is_well_after_the_faults():
    async with Lab(NODES, containers=0) as lab:
        await lab.start_weft(*OPTIONS, password=PASSWORD)

        async def have_joined() -> bool:
            reports = [await host.report() for host in lab.hosts]
            return all(len(each["Router"]["Peers"]) == NODES for each in reports)

        await until(have_joined, "all nodes know each other")
        chaos = Chaos(lab, SEED)
        listeners = [await chaos.attach(host, f"{host.name}-listener") for host in lab.hosts]
        checks = Checks(lab, chaos, listeners)
        with ExitStack() as memberships:
            for each in listeners:
                memberships.enter_context(join_group(each))
            await until_none(checks.losses_or_duplicates, time.monotonic() + FRAMES_S)
            before = resources(lab)

            destinations = [BROADCAST, GROUP, *(each.ipv4 for each in listeners)]
            with NumberedTraffic(listeners, destinations, per_s=2) as traffic:
                await chaos.run(STEPS)
            calm_at = time.monotonic()
            flows = traffic.flows()
            print(time.strftime("%T"), "calm;", max(flows, key=lambda each: each.doubled))
            for flow in flows:
                # A change of routes may duplicate a frame, but many duplicates indicate a loop.
                assert flow.doubled <= STEPS // 3, f"frames have looped: {flow}"

            assert len({each.ipv4 for each in chaos.guests.values()}) == len(chaos.guests)
            await until_none(checks.losses_or_duplicates, calm_at + FRAMES_S)
        for check in (checks.wrong_names, checks.leaks, checks.warnings):
            await until_none(check, calm_at + STATE_S)
        after = resources(lab)
        assert after.keys() == before.keys(), "a process has ended by itself"
        assert not {key: used for key, used in after.items() if used > before[key] + 20}, before
        assert not [log.partition("Traceback")[2] for log in chaos.logs() if "Traceback" in log]
