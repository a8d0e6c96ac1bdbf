"""Harness for tests in which a node watches the namespaces or sandboxes of containers."""

from __future__ import annotations

from pathlib import Path

import anyio

from tests.base.fake_clock import FakeClock
from weftnet.cni.orphans import Orphans
from weftnet.cni.pending_releases import PendingReleases
from weftnet.cni.request import CniRequest
from weftnet.containers.liveness.service import ContainerLiveness
from weftnet.containers.liveness.sources import sandboxes
from weftnet.host.files import HostFiles

POD = "IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web;K8S_POD_UID=1-2-3"


def call(container: str, arguments: str = POD) -> CniRequest:
    variables = {
        "CNI_COMMAND": "ADD",
        "CNI_CONTAINERID": container,
        "CNI_IFNAME": "eth0",
        "CNI_ARGS": arguments,
    }
    return CniRequest("weave-net", variables, b'{"name": "weave"}')


class Watched:
    """A node's pods, and the sandboxes that its runtimes report."""

    def __init__(self, directory: Path, proc: str = "/proc") -> None:
        self.sandboxes: set[str] | None = set()
        self.busy: set[str] = set()
        self._clock = FakeClock(0)
        self.calls = Orphans(
            directory,
            ContainerLiveness(self._clock.now),
            HostFiles(proc=proc),
            sandboxes(self._list),
            self.busy.__contains__,
        )

    async def _list(self) -> set[str] | None:
        return self.sandboxes

    def poll(self, now: float) -> list[str]:
        """Poll, and return the containers with pending releases."""
        self._clock.advance(now - self._clock.now())
        anyio.run(self.calls.sandboxes.check)
        anyio.run(self.calls.namespaces.check)
        entries = anyio.run(PendingReleases(self.calls.pending).entries)
        assert {entry.request.variables["CNI_COMMAND"] for entry in entries} <= {"DEL"}
        return sorted(entry.request.variables["CNI_CONTAINERID"] for entry in entries)
