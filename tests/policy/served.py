"""Harness that runs only the policy service, with a fake API server and a real kernel."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio

from tests.cluster.server import NAMESPACES, PODS, POLICIES, ApiServer, listen
from weftnet.base.address_plan import IPV4_ONLY
from weftnet.base.names import PeerName
from weftnet.kube_api.api import Api, Server
from weftnet.mesh.newcomers import never_recursive
from weftnet.mesh.node import MeshNode
from weftnet.mesh.options import MeshOptions
from weftnet.policy.knowledge.announcements import encode
from weftnet.policy.knowledge.channel import PodChannel
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.knowledge.pod_lookup import PodLookup
from weftnet.policy.service import PolicyService, PolicySettings

LOCAL = Attached("vethwepl1", ("10.32.0.1",), "x/a", "uid-a")


@dataclass
class PolicyOnRealKernel:
    """A node's enforcement, with the API server that it watches."""

    api: ApiServer
    service: PolicyService
    mesh: MeshNode
    client: Api

    def is_watching(self) -> bool:
        """Return whether each source that has been listed is watched too."""
        reflectors = [each.reflector for each in self.client.watches.values()]
        return all(each.is_watching for each in reflectors if each.revision)

    def pod(self, name: str, *addresses: str, node: str = "other", **labels: str) -> None:
        """Add a pod to the API, or replace it."""
        meta = {"name": name, "namespace": "x", "uid": f"uid-{name}", "labels": labels}
        status = {"podIPs": [{"ip": each} for each in addresses]}
        spec = {"nodeName": "own" if name == "a" else node}
        self.api.collections[PODS].put({"metadata": meta, "spec": spec, "status": status})

    def policy(self, name: str, **spec: Any) -> None:
        """Apply a NetworkPolicy."""
        meta = {"name": name, "namespace": "x"}
        self.api.collections[POLICIES].put({"metadata": meta, "spec": spec})

    def announce(self, pod: Attached, *hosts: str) -> None:
        """Receive another node's announcement, and the ``hosts`` addresses that its Node shows."""
        self.receive(encode([pod]))
        if hosts:
            self.service.change_nodes({"other": (("192.0.2.1",), hosts)})

    def receive(self, messages: list[bytes]) -> None:
        """Receive another node's broadcasts."""
        for message in messages:
            channel = self.service._channel
            channel.on_broadcast(PeerName.from_int(2), message, self.mesh.now())


@asynccontextmanager
async def running(
    api: ApiServer, own=(("192.0.2.9",), ["10.32.0.9"]), local: Attached = LOCAL
) -> AsyncIterator[PolicyOnRealKernel]:
    """Run the enforcement for the pod x/a."""
    mesh = MeshNode(MeshOptions(PeerName.from_int(1), "one", 1), is_recursive=never_recursive)
    client = Api(Server.of(api.environ))
    lookup = PodLookup(client, "10.32.0.0/12", IPV4_ONLY)
    state = api.account.parent
    settings = PolicySettings(client, "own", "weave", state, state / "router.sock", lookup)
    service = PolicyService(
        settings,
        lambda listener: PodChannel(mesh, listener),
        lambda: own,
    )
    async with anyio.create_task_group() as tasks:
        await tasks.start(service.run)
        service.set_attached([local])
        yield PolicyOnRealKernel(api, service, mesh, client)
        tasks.cancel_scope.cancel()


@contextmanager
def serving() -> Iterator[ApiServer]:
    """Run an API server with the namespace x, in a directory of its own."""
    with (
        tempfile.TemporaryDirectory() as directory,
        ApiServer(Path(directory) / "account", listen()) as api,
    ):
        api.collections[NAMESPACES].put({"metadata": {"name": "x"}})
        yield api
