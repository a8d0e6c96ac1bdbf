"""Tests that no standby takes over from a node that is older than the preceding release."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.netns.kube import Cluster
from tests.netns.kubernetes.nodes import NodePod, event
from tests.netns.node.test_changes import hosts_of_their_own, launch_pair, until_reachable, weft
from tests.netns.support import Pinging, netns
from weftnet.base.version import VERSION
from weftnet.lab.lab import Lab

pytestmark = netns(400)


@pytest.fixture
def too_old(tmp_path: Path) -> Path:
    """Return a ``Host.code`` with which today's node reports the version 0.5.0."""
    (code := tmp_path / "code").mkdir()
    patch = "from weftnet.base import version; version.VERSION = '0.5.0'"
    (code / "sitecustomize.py").write_text(patch)
    return code


async def test_a_host_keeps_its_node_until_a_restart(too_old: Path) -> None:
    async with hosts_of_their_own(2) as lab:
        _, host = lab.hosts
        host.code = too_old
        await launch_pair(lab)
        host.code = None
        before = [host.pids(role) for role in ("launch", "control", "router")]
        async with Pinging(*lab.containers) as ping:
            refusal = (await weft(host, "set --dns-ttl 7", 1)).stderr.splitlines()[-1]
        assert "has release 0.5.0" in refusal
        assert "systemctl restart weft" in refusal
        assert ping.missing == []
        assert [host.pids(role) for role in ("launch", "control", "router")] == before

        await weft(host, "stop")
        await weft(host, "launch -d")
        assert f"Version: {VERSION} " in (await weft(host, "status")).stdout
        await until_reachable(lab)


@pytest.mark.usefixtures("short_timers")
async def test_a_new_pod_holds_the_update(too_old: Path, tmp_path: Path) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            cluster.join(host)
            host.code = too_old
            old = NodePod(cluster, host, "old", {})
            await old.ready()
            host.code = None
            new = NodePod(cluster, host, "new", {})
            await new.unready("update to 0.6.0 first")
            await event(cluster, host, "does not replace the running one", "has release 0.5.0")
            assert old.is_ready
            await new.delete()
            await old.delete()
