"""Tests that follow the manual's tutorial and its Helm page, on a cluster without pod network.

The tests build on each other.
"""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from functools import partial
from itertools import product

import pytest
from anyio import from_thread, to_thread

from tests.docs.pages import Page, Step
from tests.helm import HELM, needs_helm
from tests.kubernetes.checks import is_encrypted, until_placeholders_request
from tests.lab.kubernetes import busy, programs, settings
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.tree import ROOT
from tests.waiting import until
from weftnet.base.version import VERSION
from weftnet.lab.process import Completed

pytestmark = [pytest.mark.netns, pytest.mark.anyio, pytest.mark.timeout(900), pytest.mark.daily]

ENVIRONMENT = programs.environment() | {"KUBECONFIG": settings.KUBECONFIG}
PAGE = Page("operate/helm.md", "Install or update")
UPDATE, STATUS, ROLL_BACK = *PAGE.commands(), *PAGE.commands(1)
#: The chart's default, and the page's value.
REQUESTS = {"cpu": "100m", "memory": "150Mi"}
STRATEGIES = ("surge", "replace", "onDelete")


@pytest.fixture(scope="module")
async def fresh(anyio_backend: object) -> AsyncIterator[Cluster]:
    async with Cluster(2) as cluster:
        yield cluster


async def test_the_commands_print_what_the_page_shows(fresh: Cluster) -> None:
    shell = partial(fresh.nodes[0].host.run, "sh", "-ec", env=ENVIRONMENT, timeout_s=330)

    def run(step: Step) -> str:
        return from_thread.run(shell, f"cd {ROOT}; {step.command}").stdout

    await to_thread.run_sync(Page("start/kubernetes.md").replay, run)


async def helm(cluster: Cluster, command: str, *, check: bool = True) -> Completed:
    """Run a command in the directory that has the files of the page on Helm."""
    script = f"cd /run/helm; PATH={HELM.parent}:$PATH; {command}"
    run = cluster.nodes[0].host.run
    return await run("sh", "-ec", script, env=ENVIRONMENT, check=check, timeout_s=330)


async def images(cluster: Cluster) -> set[str]:
    """Return the image tags of the network's pods and placeholders, except those that end."""
    found = await cluster.get("pods", DAEMON_SET[0], "--selector=app.kubernetes.io/name=weftnet")
    staying = [pod for pod in found["items"] if "deletionTimestamp" not in pod["metadata"]]
    return {pod["spec"]["containers"][0]["image"].rpartition(":")[2] for pod in staying}


@pytest.fixture(scope="module")
async def taken_over(fresh: Cluster) -> Cluster:
    """Let Helm take over from the manifest. The second node has no place for a further pod."""
    first, full = fresh.nodes
    await fresh.install()
    full.start_kubelet(max_pods=3)

    async def has_three_places() -> bool:
        return (await fresh.get("node", full.name))["status"]["allocatable"]["pods"] == "3"

    await until(has_three_places, "the kubelet has restarted", timeout_s=120, poll_s=1)
    await busy.start_pod(fresh, "user", full, "0")
    for node, tag in product(fresh.nodes, ("next", *STRATEGIES)):
        await node.ctr("images", "tag", f"localhost/weftnet:{VERSION}", f"localhost/weftnet:{tag}")

    first.write("/run/helm/weftnet.yaml", PAGE.listings("yaml")[0])
    (first.host.run_path / "helm" / "deploy").symlink_to(ROOT / "deploy")
    (flags,) = re.findall(r"plain manifest,\*\* add `(.*?)`", PAGE.text)
    await helm(fresh, f"{UPDATE} {flags}; {STATUS}")
    await fresh.rolled_out()
    return fresh


@needs_helm
async def test_helm_takes_over_and_evicts_nobody_from_a_full_node(taken_over: Cluster) -> None:
    await until(
        partial(is_encrypted, taken_over), "the nodes keep their keys", timeout_s=120, poll_s=1
    )
    await until_placeholders_request(taken_over, REQUESTS)
    assert "deletionTimestamp" not in (await taken_over.get("pod/user"))["metadata"]


@needs_helm
async def test_the_next_update_changes_and_removes_fields_of_the_manifest(
    taken_over: Cluster,
) -> None:
    values = "update.reserve=true,image.tag=next,host.loadModules=false"
    await helm(taken_over, f"{UPDATE} --wait --set {values}")
    assert await images(taken_over) == {"next"}
    assert "/lib/modules" not in json.dumps((await taken_over.get(*DAEMON_SET))["spec"])
    assert "deletionTimestamp" not in (await taken_over.get("pod/user"))["metadata"]


@needs_helm
async def test_a_rollback_also_repairs_the_placeholder(taken_over: Cluster) -> None:
    async def has_lost_a_placeholder() -> bool:
        found = await taken_over.get(DAEMON_SET[0], "daemonset/weave-net-reserve")
        return bool(found["status"]["numberReady"] < len(taken_over.nodes))

    await taken_over.rolled_out()
    before = await images(taken_over)
    await helm(taken_over, f"{UPDATE} --reuse-values --set image.tag=typo")
    await until(has_lost_a_placeholder, "the update has evicted a placeholder", poll_s=1)
    await helm(taken_over, f"{ROLL_BACK} --wait --timeout=2m")
    await until_placeholders_request(taken_over, REQUESTS)
    assert await images(taken_over) == before
    assert "deletionTimestamp" not in (await taken_over.get("pod/user"))["metadata"]


@needs_helm
@pytest.mark.parametrize("strategy", STRATEGIES)
async def test_helm_waits_for_the_pods_of_each_strategy(taken_over: Cluster, strategy: str) -> None:
    """Only a surge has a placeholder, and the tests above are with it."""
    await taken_over.kubectl("delete", "pod/user", "--ignore-not-found")
    values = f"update.strategy={strategy},image.tag={strategy},update.reserve="
    update = f"{UPDATE} --wait --set {values}{json.dumps(strategy != 'surge')}"
    if strategy == "onDelete":
        early = await helm(taken_over, f"{update} --timeout=10s", check=False)
        assert "DaemonSet/kube-system/weave-net not ready" in early.stderr
        assert strategy not in await images(taken_over)
        await taken_over.kubectl("delete", "pods", DAEMON_SET[0], "--selector=name=weave-net")
    await helm(taken_over, update)
    assert await images(taken_over) == {strategy}


@needs_helm
async def test_the_command_repairs_a_release_with_conflicts(taken_over: Cluster) -> None:
    """With onDelete, none of these changes reaches a pod."""
    update = f"{UPDATE} --set update.strategy=onDelete --set image.tag="
    await helm(taken_over, f"{update}first --server-side=true --force-conflicts")
    await taken_over.kubectl("rollout", "restart", *DAEMON_SET)
    await helm(taken_over, f"{update}second --server-side=true")
    await taken_over.kubectl("set", "image", *DAEMON_SET, "*=localhost/weftnet:edited")
    refused = await helm(taken_over, f"{update}third --server-side=true", check=False)
    assert 'conflicts with "kubectl' in refused.stderr
    await helm(taken_over, f"{update}third")
    assert "weftnet:third" in json.dumps((await taken_over.get(*DAEMON_SET))["spec"])
