"""Tests of a large cluster with a node of release 0.3, which knows only the ConfigMap."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.netns.kube import Cluster
from tests.netns.support import netns
from tests.releases import WITHOUT_RENEWAL, built
from tests.waiting import until
from weftnet.kube_api.planner import LISTED_MAX
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()


async def shows(host: Host, text: str) -> None:
    async def is_shown() -> bool:
        return text in await host.weft_status()

    await until(is_shown, f"{host.name} shows {text}", timeout_s=90, poll_s=0.3)


async def owners_are(host: Host, *expected: Host) -> None:
    async def agree() -> bool:
        found = {one["NickName"] for one in (await host.addresses())["Peers"] if one["NumIPs"]}
        return found == {each.name for each in expected}

    await until(agree, f"the owners that {host.name} knows", timeout_s=90, poll_s=0.3)


@pytest.mark.usefixtures("short_timers")
async def test_start_update_rollback_and_removal(tmp_path: Path) -> None:
    released = await built(WITHOUT_RENEWAL)
    async with Lab(3, containers=0) as lab:
        new, old, unlisted = lab.hosts
        old.code = released
        with Cluster(lab, tmp_path) as cluster:
            for number in range(LISTED_MAX):
                cluster.api.add_node(f"windows{number}")
            for host in lab.hosts:
                cluster.join(host)
            cluster.start(old, "--mtu", "1350")
            cluster.start(new)
            for host in (old, new):
                await cluster.serving(host)
            cluster.start(unlisted)
            await cluster.serving(unlisted)
            await owners_are(new, *lab.hosts)
            logs = "".join(host.weft.stderr() for host in lab.hosts if host.weft)
            assert logs.count("IPAM ring initialised") == 1
            await shows(new, f"MTU 1350 of the node {old.name}")
            assert unlisted.peer_name not in str(cluster.api.annotations())

            for host in (old, unlisted):
                await cluster.kill(host)
            cluster.api.delete_node(unlisted.name)
            for old.code, mtu in ((None, "1300"), (released, "1400")):
                cluster.start(old, "--mtu", mtu)
                await shows(new, f"MTU {mtu} of the node {old.name}")
                await owners_are(new, new, old)
                await cluster.kill(old)
            assert cluster.api.annotation(old.name, "weft/mtu") == "1300", "stale, and ignored"

            cluster.api.delete_node(old.name)
            await owners_are(new, new)
            await until(lambda: old.peer_name not in str(cluster.api.annotations()), "unlisted")
