"""Tests that a node without free descriptors keeps its CNI socket, and serves the calls later."""

from __future__ import annotations

import resource
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.waiting import until_sync

pytestmark = pytest.mark.netns


@pytest.mark.slow
def test_a_call_waits_until_descriptors_are_free(node, pod):
    pid = node.process.pid
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    with ThreadPoolExecutor() as pool:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            call = pool.submit(node.call, "ADD", None, pod)
            until_sync(lambda: "Too many open files" in node.log())
        finally:
            resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        assert call.result().result["ips"]
    node.delete(pod)
