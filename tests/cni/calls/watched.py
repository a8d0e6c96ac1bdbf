"""Pods whose sandboxes a node watches."""

from __future__ import annotations

from pathlib import Path

import anyio

from weftnet.cni.orphans import SandboxWatch
from weftnet.cni.releases import PendingReleases
from weftnet.cni.request import Request

POD = "IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web;K8S_POD_UID=1-2-3"


def call(container: str, arguments: str = POD) -> Request:
    variables = {
        "CNI_COMMAND": "ADD",
        "CNI_CONTAINERID": container,
        "CNI_IFNAME": "eth0",
        "CNI_ARGS": arguments,
    }
    return Request("weave-net", variables, b'{"name": "weave"}')


class Watched:
    """A node's pods, and the sandboxes that its runtimes report."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.sandboxes: set[str] | None = set()
        (directory / "pending").mkdir(exist_ok=True)
        self.calls = SandboxWatch(directory / "pods", directory / "pending", self._list)

    async def _list(self) -> set[str] | None:
        return self.sandboxes

    def poll(self, now: float) -> list[str]:
        """Poll, and return the containers with pending releases."""
        anyio.run(self.calls.poll, now)
        entries = anyio.run(PendingReleases(self._directory / "pending").entries)
        assert {entry.request.variables["CNI_COMMAND"] for entry in entries} <= {"DEL"}
        return sorted(entry.request.variables["CNI_CONTAINERID"] for entry in entries)
