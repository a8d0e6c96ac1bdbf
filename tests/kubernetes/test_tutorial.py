"""The manual's tutorial, and then its page on Helm, on a cluster without a pod network."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from functools import partial

import pytest
from anyio import from_thread, to_thread

from tests.docs.pages import Page, Step
from tests.helm import HELM, needs_helm
from tests.tree import ROOT
from tests.waiting import until
from weftnet.lab.kubernetes import programs, settings
from weftnet.lab.kubernetes.cluster import DAEMON_SET, Cluster

pytestmark = [pytest.mark.netns, pytest.mark.anyio, pytest.mark.timeout(900), pytest.mark.daily]

ENVIRONMENT = programs.environment() | {"KUBECONFIG": settings.KUBECONFIG}


@pytest.fixture(scope="module")
async def fresh(anyio_backend: object) -> AsyncIterator[Cluster]:
    async with Cluster(2) as cluster:
        yield cluster


async def test_the_commands_print_what_the_page_shows(fresh: Cluster) -> None:
    shell = partial(fresh.nodes[0].host.run, "sh", "-ec", env=ENVIRONMENT, timeout_s=330)

    def run(step: Step) -> str:
        return from_thread.run(shell, f"cd {ROOT}; {step.command}").stdout

    await to_thread.run_sync(Page("start/kubernetes.md").replay, run)


@needs_helm
async def test_helm_takes_over_and_evicts_nobody_from_a_full_node(fresh: Cluster) -> None:
    first, full = fresh.nodes
    await fresh.install()
    full.start_kubelet(max_pods=3)

    async def has_three_places() -> bool:
        return (await fresh.get("node", full.name))["status"]["allocatable"]["pods"] == "3"

    await until(has_three_places, "the kubelet has restarted", timeout_s=120, poll_s=1)
    place = {"nodeSelector": {"kubernetes.io/hostname": full.name}}
    overrides = f"--overrides={json.dumps({'spec': place})}"
    await fresh.kubectl("run", "user", f"--image={settings.PAUSE_IMAGE}", overrides)
    await fresh.kubectl("wait", "--for=condition=Ready", "--timeout=55s", "pod/user")

    page = Page("operate/helm.md", "Install or update")
    first.write("/run/helm/weftnet.yaml", page.listings("yaml")[0])
    (first.host.run_path / "helm" / "deploy").symlink_to(ROOT / "deploy")
    await first.host.run("sh", "-ec", f"cd /run/helm; {page.commands()[0]}", env=ENVIRONMENT)
    install, wait = page.commands(1)
    install += " --take-ownership --force-conflicts --set update.reserve=true"
    script = f"cd /run/helm; {HELM.parent}/{install}; {wait}"
    await first.host.run("sh", "-ec", script, env=ENVIRONMENT, timeout_s=330)
    await fresh.rolled_out()

    async def is_encrypted() -> bool:
        done = await fresh.ask("exec", *DAEMON_SET, "--", "weft", "status", "connections")
        return "established encrypted" in done.stdout

    async def placeholders_are_back() -> bool:
        found = await fresh.get("pods", DAEMON_SET[0], "--selector=name=weave-net-reserve")
        return [
            (pod["status"]["phase"], pod["spec"]["containers"][0]["resources"].get("requests"))
            for pod in found["items"]
        ] == [("Running", {"cpu": "100m", "memory": "150Mi"})] * 2

    await until(is_encrypted, "the nodes are connected with the password", timeout_s=120, poll_s=1)
    await until(
        placeholders_are_back, "the placeholders have the new requests", timeout_s=120, poll_s=1
    )
    assert "deletionTimestamp" not in (await fresh.get("pod/user"))["metadata"]
