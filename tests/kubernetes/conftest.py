"""Fixtures that share one cluster among most tests here, because it is slow to start."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.lab.kubernetes import web
from tests.lab.kubernetes.cluster import Cluster


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let nothing run beside the shared cluster: some of its tests count lost packets."""
    if "cluster" in item.fixturenames:
        item.add_marker(pytest.mark.alone)


@pytest.fixture(scope="session")
async def cluster(anyio_backend: object) -> AsyncIterator[Cluster]:
    """Three dual-stack nodes without a pod network, set to use the unencrypted fast path."""
    async with Cluster(3, families="both") as running:
        await running.set_variables(WEFT_NO_PASSWORD="1")
        yield running


@pytest.fixture(scope="session")
async def servers(cluster: Cluster) -> web.Web:
    """Web servers on the network that the manifest makes."""
    await cluster.install()
    started = await web.start(cluster)
    await cluster.rolled_out()
    return started
