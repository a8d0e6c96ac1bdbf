"""Tests that an update keeps a cluster's mode, and that the manual's commands change it."""

from __future__ import annotations

import json

import pytest

from tests.docs.pages import Page
from tests.helm import CHART, HELM, needs_helm
from tests.kubernetes.test_helm_upgrade import LOST_MAX, SYSTEM, helm
from tests.lab.kubernetes import programs, settings, web
from tests.lab.kubernetes.cluster import Cluster
from tests.lab.kubernetes.traffic import flowing
from tests.netns.support import netns
from tests.releases import PREVIOUS, shipped
from tests.tree import ROOT
from tests.waiting import until
from weftnet.base.version import VERSION

pytestmark = [*netns(1200), needs_helm, pytest.mark.daily]

PAGE = Page("guides/encryption.md", "Host keys on Kubernetes")


async def until_in_mode(cluster: Cluster, version: str, *, has_keys: bool) -> None:
    async def is_in_mode() -> bool:
        for node in cluster.nodes:
            report = json.loads(await node.host.weft_command("report"))
            is_locked = (report.get("Members") or {}).get("Locked")
            path = "established encrypted" if has_keys else "established fastdp"
            shown = await node.host.weft_command("status", "connections")
            if (report["Version"], is_locked) != (version, has_keys or None) or path not in shown:
                return False
        return True

    await until(is_in_mode, f"{version} runs, with keys: {has_keys}", timeout_s=120, poll_s=1)


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("by_chart", [False, True])
async def test_only_the_operator_changes_the_mode(by_chart: bool, has_keys: bool) -> None:
    image, chart = await shipped(PREVIOUS)
    async with Cluster(2, images=(programs.IMAGE, image)) as cluster:
        if by_chart:
            value = f"--set=encryption.hostKeys={json.dumps(has_keys)}"
            await helm(cluster, "install", "weftnet", str(chart), value)
        else:
            manifests = chart.parents[1] / "kubernetes"
            if has_keys:
                setting = ("configmap", "weave-net-settings", "--from-literal=WEFT_HOST_KEYS=1")
                await cluster.kubectl("create", SYSTEM, *setting)
                await cluster.kubectl("apply", f"--filename={manifests}/host-keys.yaml")
            await cluster.kubectl("apply", f"--filename={manifests}/weave-net.yaml")
            await cluster.until_ready()
        servers = await web.start(cluster)
        await until_in_mode(cluster, "0.6.0", has_keys=has_keys)

        # The update lacks the setting by which 0.6.0 has got its keys.
        async with flowing(cluster, servers) as silence:
            if by_chart:
                await helm(cluster, "upgrade", "weftnet", str(CHART), "--reset-values")
            else:
                gone = ("configmap/weave-net-settings", "--ignore-not-found")
                await cluster.kubectl("delete", SYSTEM, *gone)
                await cluster.install()
                await cluster.rolled_out()
            await until_in_mode(cluster, VERSION, has_keys=has_keys)
        print(silence)
        assert silence.lost < LOST_MAX

        keys_off, keys_on = PAGE.commands(by_chart)
        script = f"cd {ROOT}; PATH={HELM.parent}:$PATH; {keys_off if has_keys else keys_on}"
        environment = programs.environment() | {"KUBECONFIG": settings.KUBECONFIG}
        async with flowing(cluster, servers) as silence:
            await cluster.nodes[0].host.run("sh", "-ec", script, env=environment, timeout_s=120)
            await cluster.rolled_out()
            await until_in_mode(cluster, VERSION, has_keys=not has_keys)
        print(silence)
        assert silence.longest_s < 1
