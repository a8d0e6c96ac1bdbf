"""Each fault of the table on a real node: staged, kept across a restart, and lifted."""

from __future__ import annotations

import time
from contextlib import asynccontextmanager

import pytest

from tests.faults.scene import Site, running_scene
from tests.faults.table import FAULTS
from tests.netns.support import netns
from tests.waiting import until

pytestmark = netns(420)

ROWS = [pytest.param(row, id=row.name, marks=[pytest.mark.daily] * row.daily) for row in FAULTS]


async def until_resolves(site: Site, other: Site):
    async def resolves():
        return await site.resolve(other.container.name) == [other.container.address]

    await until(resolves, f"{site.host.name} resolves {other.container.name}")


async def until_warns(site: Site, code: str):
    async def warns():
        return code in await site.warnings()

    await until(warns, f"{site.host.name} warns with {code}")


async def until_well(site: Site):
    warnings = {}

    async def is_well():
        nonlocal warnings
        return not (warnings := await site.warnings())

    try:
        await until(is_well, f"{site.host.name} has no warning", timeout_s=90)
    except AssertionError as err:
        raise AssertionError(f"{err}: {warnings}") from None


async def until_nothing_leaks(site: Site):
    async def is_clean():
        return not any((await site.host.audit()).values())

    await until(is_clean, f"weft audit finds nothing on {site.host.name}")


@pytest.mark.parametrize("fault", ROWS)
async def test_running_containers_keep_their_network(fault, monkeypatch, tmp_path):
    async with running_scene(monkeypatch, tmp_path, on_first_host=fault.on_first_host) as scene:
        faulty, healthy = scene.faulty, scene.healthy
        begun = await scene.traffic.until_flowing()

        async with asynccontextmanager(fault.stage)(scene):
            await fault.restart(scene)
            if fault.warning:
                await until_warns(faulty, fault.warning)
            if not fault.lacks_control:
                await until_resolves(faulty, healthy)
            await until_resolves(healthy, faulty)

        await faulty.until_ready()
        for site in (faulty, healthy):
            await until_well(site)
        fresh = await faulty.new_container("fresh")
        taken = {each.container.address for each in (faulty, healthy)}
        assert fresh.address not in {*taken, faulty.dns_server, healthy.dns_server}
        assert (await fresh.ping(healthy.container, count=1, wait_s=20)).received
        await until_nothing_leaks(faulty)

        ended = time.monotonic()
        await scene.traffic.until_flowing()
        lost = scene.unexcused_losses(begun, ended)
        assert not lost, f"{len(lost)} datagrams were lost, {lost[0]} to {lost[-1]}"
        for site in (faulty, healthy):
            assert "Traceback" not in site.log_reader.stdout()
