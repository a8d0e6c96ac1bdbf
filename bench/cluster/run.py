"""A benchmark of a node's control process in a cluster of 1,000 Nodes, with ten changes a second.

The API server is a thread of this process and is not measured. Each Node object has a realistic
size, with fifty images. Nothing answers at the other nodes' addresses, so the result includes the
cost of failed connections.
"""

from __future__ import annotations

import tempfile
import threading
from pathlib import Path
from typing import Any, Final

import anyio
import msgspec

from bench.system import usage
from tests.cluster.server import ApiServer
from tests.netns.kube import Cluster
from weftnet.lab.lab import Lab

NODES: Final = 1000
CHANGES_PER_S: Final = 10
SETTLE_S: Final = 15.0
MEASURE_S: Final = 20.0

_IMAGE: Final = "registry.example/project/image-{}@sha256:" + 64 * "a"
_CONDITIONS: Final = ("MemoryPressure", "DiskPressure", "PIDPressure", "Ready")


class ClusterResult(msgspec.Struct):
    """The memory and CPU time of control, in a cluster of one node and in the large one."""

    alone_rss_mb: float
    alone_cpu_percent: float
    nodes_rss_mb: float
    nodes_cpu_percent: float


async def run() -> ClusterResult:
    """Measure control in both clusters.

    Raises:
        WeftError: the benchmark cannot run on this machine, or the node failed.
    """
    return ClusterResult(*await _measure(0), *await _measure(NODES - 1))


async def _measure(others: int) -> tuple[float, float]:
    """Return control's resident memory in MB and its load in percent of one core."""
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as scratch:
        async with Lab(1) as lab:
            (host,) = lab.hosts
            with Cluster(lab, Path(scratch)) as cluster:
                _fill(cluster.api, others)
                cluster.join(host)
                cluster.start(host)
                await cluster.serving(host)
                with _changes(cluster.api, others):
                    await anyio.sleep(SETTLE_S)
                    (control,) = host.pids("control")
                    before = usage.usage([control])
                    await anyio.sleep(MEASURE_S)
                    used = usage.usage([control]) - before
                    return usage.rss_mb(control), used.cpu_ns / MEASURE_S / 1e7


def _fill(api: ApiServer, count: int) -> None:
    status: dict[str, Any] = {
        "images": [{"names": [_IMAGE.format(at)], "sizeBytes": 50_000_000} for at in range(50)],
        "conditions": [
            {"type": kind, "status": "False", "reason": "Kubelet", "message": 40 * "x"}
            for kind in _CONDITIONS
        ],
    }
    api.bookmarks_s = 60.0
    for at in range(count):
        api.add_node(f"node-{at:04}", f"10.98.{at // 250}.{at % 250 + 1}", **status)


class _changes:  # noqa: N801  a context, used like a function
    """A context during which nodes send heartbeats to the API server."""

    def __init__(self, api: ApiServer, count: int) -> None:
        self._api = api
        self._count = count
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        at = 0
        while self._count and not self._over.wait(1 / CHANGES_PER_S):
            at = (at + 1) % self._count
            self._api.beat(f"node-{at:04}")

    def __enter__(self) -> None:
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()
