"""The manual's tutorial for Kubernetes, on a cluster that has the image and no pod network."""

from __future__ import annotations

from functools import partial

import pytest
from anyio import from_thread, to_thread

from tests.docs.pages import Page, Step
from tests.tree import ROOT
from weftnet.lab.kubernetes import programs, settings
from weftnet.lab.kubernetes.cluster import Cluster

pytestmark = [pytest.mark.netns, pytest.mark.anyio, pytest.mark.timeout(900)]


async def test_the_commands_print_what_the_page_shows() -> None:
    environment = programs.environment() | {"KUBECONFIG": settings.KUBECONFIG}
    async with Cluster(2) as cluster:
        shell = partial(cluster.nodes[0].host.run, "sh", "-ec", env=environment, timeout_s=330)

        def run(step: Step) -> str:
            return from_thread.run(shell, f"cd {ROOT}; {step.command}").stdout

        await to_thread.run_sync(Page("start/kubernetes.md").replay, run)
