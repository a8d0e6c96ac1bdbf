"""Fixtures with the networks that the tests of this directory share."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.netns.flow_cache.cluster import clustered
from tests.netns.flow_cache.network import launched
from tests.netns.flow_cache.pair import NetworkPair, open_pair


@pytest.fixture(scope="package")
async def clusters(
    tmp_path_factory: pytest.TempPathFactory, anyio_backend: object
) -> AsyncIterator[NetworkPair]:
    """Run two Kubernetes clusters."""
    async with open_pair(
        lambda *options: clustered(tmp_path_factory.mktemp("api"), *options)
    ) as made:
        yield made


@pytest.fixture(scope="package")
async def pair(anyio_backend: object) -> AsyncIterator[NetworkPair]:
    """Run two networks of plain hosts."""
    async with open_pair(launched) as made:
        yield made
