"""Tests that cause each fault of the fault table on a real node.

Each fault is diagnosed, kept over a restart of the node, and then remedied.
"""

from __future__ import annotations

import time
from contextlib import asynccontextmanager
from itertools import chain

import pytest

from tests.faults import doctor
from tests.faults.doctor import Finding
from tests.faults.scene import FaultableLabHost, Scene, running_scene
from tests.faults.services import Probes
from tests.faults.table import FAULTS, NAMES, REMOTE, Fault
from tests.netns.support import netns
from tests.waiting import until

pytestmark = netns(420)

ROWS = [
    pytest.param(row, id=row.name, marks=[pytest.mark.daily] * row.daily)
    for row in chain(*FAULTS.values())
]


async def until_resolves(site: FaultableLabHost, other: FaultableLabHost):
    async def resolves():
        return await site.resolve(other.container.name) == [other.container.address]

    await until(resolves, f"{site.host.name} resolves {other.container.name}")


async def until_nothing_leaks(site: FaultableLabHost):
    async def is_clean():
        return not any((await site.host.audit()).values())

    await until(is_clean, f"weft audit finds nothing on {site.host.name}")


async def until_warns(site: FaultableLabHost, code: str):
    async def warns():
        return code in await site.warnings()

    await until(warns, f"{site.host.name} warns with {code}")


async def diagnose(site: FaultableLabHost, finding: Finding | None, *, harms: bool) -> str:
    """Wait until the doctor has the finding, and return its remedy."""
    if finding is None:
        found = await doctor.examine(site)
        assert all(each["State"] != "fail" for each in found), found
        return ""
    return (await doctor.until_named(site, finding, harms=harms))["Remedy"]


async def live_through(fault: Fault, scene: Scene, probes: Probes):
    faulty, healthy, finding = scene.faulty, scene.healthy, fault.finding
    harms = bool(fault.stops)
    async with asynccontextmanager(fault.stage)(scene):
        if fault.restart is not None:
            if fault.at_first == "the same":
                await diagnose(faulty, finding, harms=harms)
            else:
                await diagnose(faulty, fault.at_first, harms=False)
            await fault.restart(scene)

        remedy = await diagnose(faulty, finding, harms=harms)
        await probes.until_stopped(*fault.stops, unsure=fault.slows)
        if REMOTE not in (affected := {*fault.stops, *fault.slows}):
            await until_resolves(healthy, faulty)
            if NAMES not in affected:
                await until_resolves(faulty, healthy)

        if finding is not None:
            if finding.is_warning and NAMES not in affected:
                await until_warns(faulty, finding.subject)
            await doctor.follow_remedy(faulty, finding, remedy)
    await faulty.until_ready()


@pytest.mark.parametrize("fault", ROWS)
async def test_a_fault_stops_only_what_it_must_and_is_named(fault, monkeypatch, tmp_path):
    async with running_scene(monkeypatch, tmp_path, on_first_host=fault.on_first_host) as scene:
        faulty, healthy = scene.faulty, scene.healthy
        probes = Probes(scene, await faulty.new_container("neighbour"))
        begun = await scene.traffic.until_flowing()
        await doctor.until_all_is_well(faulty)

        if REMOTE in (*fault.stops, *fault.slows):
            async with scene.outage():
                await live_through(fault, scene, probes)
        else:
            await live_through(fault, scene, probes)

        for site, other in ((faulty, healthy), (healthy, faulty)):
            await doctor.until_all_is_well(site)
            await until_resolves(site, other)
        await probes.until_stopped()
        fresh = await faulty.new_container("fresh")
        taken = {each.container.address for each in (faulty, healthy)}
        assert fresh.address not in {*taken, faulty.gateway, healthy.gateway}
        assert (await fresh.ping(healthy.container, count=1, wait_s=20)).received
        await until_nothing_leaks(faulty)

        ended = time.monotonic()
        await scene.traffic.until_flowing()
        lost = scene.unexcused_losses(begun, ended)
        assert not lost, f"{len(lost)} datagrams were lost, {lost[0]} to {lost[-1]}"
        for site in (faulty, healthy):
            log = await site.read_log()
            assert "Traceback" not in log, log[max(0, log.find("Traceback") - 300) :][:6000]
