"""A simulated container runtime on a lab host, which only calls the CNI plugin."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from anyio import to_thread

from bench.containers.plugins import Burst, Caller, CniNetwork, PodNamespaces
from weftnet.cni.stub.build import TARGET as STUB
from weftnet.lab.host import Host


@dataclass(slots=True, frozen=True)
class CniCaller:
    """The caller of ``weave-net`` on one host. As podman does, it passes each container's name."""

    _caller: Caller
    _network: CniNetwork
    _directory: Path

    async def call(self, command: str, container: str, netns: str) -> float:
        """Call the plugin as :meth:`Caller.call` does."""
        return await to_thread.run_sync(self._caller.call, command, self._network, container, netns)

    async def add_at_once(self, pods: PodNamespaces) -> Burst:
        """Call ADD for all pods as :meth:`Caller.at_once` does."""
        return await to_thread.run_sync(self._caller.at_once, self._network, pods, self._directory)


@asynccontextmanager
async def start_node(host: Host) -> AsyncIterator[CniCaller]:
    """Start a node with default options and without peers; yield the runtime of its host.

    Raises:
        WeftError: the node does not start.
    """
    await host.start_weft(peers=[], attach=False)
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as scratch:
        directory = Path(scratch)
        plugin = Path(shutil.copy(STUB, directory / "weave-net"))
        config = {
            "type": "weave-net",
            "routerSocket": str(host.run_path / "cni.sock"),
            "pendingDir": str(host.run_path / "pending-del"),
        }
        with Caller(host.namespace.net_path, directory, scratch, passes_names=True) as caller:
            yield CniCaller(caller, CniNetwork.write(plugin, directory, "weave", config), directory)
