"""Fixtures that share one CNI service among the tests of a file.

Every test must leave the service as it found it.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cni.calls.runtime import Pod, RealCniService, running

_counter = 0


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCniService]:
    """Start the node that all tests of this directory use."""
    directory: Path = tmp_path_factory.mktemp("node")
    with running(directory) as node:
        yield node


@pytest.fixture
def node(shared: RealCniService) -> Iterator[RealCniService]:
    """Return the shared node, and remove everything that the test left on it."""
    yield shared
    for pod in shared.pods:
        pod.close()
    shared.pods.clear()
    try:
        shared.audit()
    except AssertionError:
        shared.reset()
        raise


@pytest.fixture
def pod(node: RealCniService) -> Pod:
    """Make a container that no other test has used."""
    global _counter
    _counter += 1
    return node.pod(f"container{_counter}")
