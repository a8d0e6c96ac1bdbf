"""Harness with three nodes on a real mesh, a fake API server, and the first node's HTTP API."""

from __future__ import annotations

import random
import socket
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio

from tests.api.views import node as node_view
from tests.cluster.server import ApiServer as KubeApi
from tests.cluster.server import listen
from tests.mesh.loopback import HOST, RecordingMeshNode, free_port
from tests.policy.watch.samples import SampleShop
from tests.waiting import until
from weftnet.api.app import Services, build_app, build_metrics_app, build_status_app
from weftnet.api.http_addr import listen_all
from weftnet.api.node_view import NodeView
from weftnet.api.policy import DenialAccess
from weftnet.api.server import ApiServer
from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_api.own_node import Facts, OwnNode
from weftnet.mesh.newcomers import never_recursive
from weftnet.mesh.node import MeshNode
from weftnet.mesh.options import MeshOptions
from weftnet.policy.denials import Denials
from weftnet.policy.watch.service import ClusterWatch


@dataclass
class Nodes:
    """The first and the third node; ``tcp``, ``status`` and ``metrics`` are the first's ports."""

    api: KubeApi
    first: DenialAccess
    third: DenialAccess
    unix: str
    tcp: str
    status: str
    metrics: str


def _in_a_row(number: int, port: int) -> MeshNode:
    recorder = RecordingMeshNode(number, port, None)
    known = recorder.node.options
    options = MeshOptions(known.name, known.nick, known.uid, port=port, discovery=False)
    recorder.node = MeshNode(
        options, is_recursive=never_recursive, host=HOST.format(number), handler=recorder.handle
    )
    return recorder.node


async def _observe(_macs_max: int) -> NodeView:
    return node_view()


@asynccontextmanager
async def three_nodes() -> AsyncIterator[Nodes]:
    """Run n1 – n2 – n3. The relay n2 lacks the channel, like Weave Net."""
    async with AsyncExitStack() as held:
        directory = Path(held.enter_context(tempfile.TemporaryDirectory()))
        kube = held.enter_context(KubeApi(directory / "account", listen()))
        api = Api(Server(kube.host, kube.port, kube.account))
        port = free_port()
        meshes = [_in_a_row(number, port) for number in (1, 2, 3)]
        tasks = await held.enter_async_context(anyio.create_task_group())
        held.callback(tasks.cancel_scope.cancel)
        accesses, caches = [], []
        for number, mesh in enumerate(meshes, 1):
            kube.add_node(f"n{number}", HOST.format(number))
            if number != 2:
                caches.append(cache := NodeCache(api, f"n{number}"))
                own = Denials(SampleShop())
                accesses.append(DenialAccess(own, ClusterWatch(mesh, cache, own.recent)))
                facts = partial(Facts, "", was_ready=True, denials_key=accesses[-1].cluster.key)
                tasks.start_soon(OwnNode(api, cache, facts, random.Random()).run)
                tasks.start_soon(cache.run)
                tasks.start_soon(accesses[-1].cluster.run)
            await tasks.start(mesh.run)
        for mesh in (meshes[0], meshes[2]):
            await mesh.connect([HOST.format(2)])
        await until(lambda: all(len(each.routes.frame_routes()) == 3 for each in meshes))
        await until(
            lambda: (
                sum(bool(one.denials_key) for each in caches for one in each.nodes.values()) == 4
            )
        )
        unix, addresses = str(directory / "api.sock"), []
        whole = build_app(_observe, Services(denials=accesses[0]))
        for app in (whole, build_status_app(_observe), build_metrics_app(_observe)):
            sockets = [held.enter_context(socket.create_server(("127.0.0.1", 0)))]
            addresses.append(f"127.0.0.1:{sockets[0].getsockname()[1]}")
            if app is whole:
                sockets += listen_all(unix, held.enter_context(ExitStack()))
            server = ApiServer(app)
            servers = await held.enter_async_context(anyio.create_task_group())
            servers.start_soon(server.serve, sockets)
            held.callback(server.stop)
        yield Nodes(kube, accesses[0], accesses[1], unix, *addresses)
