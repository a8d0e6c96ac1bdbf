"""Tests of the advice for closed ports, and for hosts that stay unreachable."""

from __future__ import annotations

import re

import pytest

from tests.netns.encryption.test_host_keys import weft
from tests.test_advice import is_harmful
from tests.waiting import until
from weftnet.contract.warnings import from_report
from weftnet.lab.lab import Lab

pytestmark = [pytest.mark.netns, pytest.mark.timeout(240)]


def chain(hook: str, rules: str, policy: str = "accept", before: str = "", table="inet t") -> str:
    head = f"type filter hook {hook} priority 0; policy {policy}"
    return f"nft 'table {table} {{ {before}\n chain c {{ {head}; {rules}; }}; }}'"


@pytest.mark.anyio
async def test_a_refused_connection_gets_other_advice_than_a_silent_host() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        await second.run("sh", "-c", chain("input", "tcp dport 7000 reject with icmpx no-route"))
        await first.start_weft(peers=[second.address, f"{second.address}:7000"])
        remedies: dict[str, str] = {}

        async def warns_of_both() -> bool:
            found = from_report(await first.report())
            remedies.update(
                (each.subject, each.remedy) for each in found if each.code == "peer-unreachable"
            )
            return len(remedies) == 2

        await until(warns_of_both, "both targets have a warning", timeout_s=120, poll_s=0.5)
        assert remedies[second.address].startswith("no node listens at TCP port 6783 there")
        silent = remedies[f"{second.address}:7000"]
        assert silent.startswith("check that its node runs, and that TCP port 7000 is open on both")
        assert not [each for each in remedies.values() if is_harmful(each)]
        pinged = await weft(first, "ping", second.address)
        said = pinged.stdout + pinged.stderr
        assert "'weft doctor'" in said
        assert "rmpeer" not in said


@pytest.mark.anyio
@pytest.mark.daily
@pytest.mark.parametrize("is_admin", [False, True], ids=["member", "admin"])
async def test_the_last_remedy_removes_a_host_with_a_key(is_admin: bool) -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        await lab.start_weft(keys=True, connect_timeout_s=None)
        await second.wait_established(1)
        await second.expose()
        if is_admin:
            assert (await weft(first, "admin", "add", second.name)).returncode == 0
        await second.stop_weft()

        async def remedies() -> list[str]:
            found = from_report(await first.report())
            return [each.remedy for each in found if each.code == "owner-unreachable"]

        async def warns() -> bool:
            return bool(await remedies())

        await until(warns, "the owner is named")
        (remedy,) = await remedies()
        done = await weft(first, *re.findall("'weft ([^']+)'", remedy)[-1].split())
        assert done.returncode == 0, done.stderr
        assert await remedies() == []
        assert (await first.report())["Members"]["Counts"]["revoked"] == 1
