"""Tests of the Kubernetes API client and the Node cache, against a server over TLS."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import anyio
import anyio.lowlevel
import pytest
from anyio.abc import SocketAttribute, SocketStream

from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, PODS, ApiServer, listen
from tests.waiting import until
from weftnet.base.errors import ConfigError
from weftnet.kube_api import store
from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_api.store import ApiSource, ApiStore
from weftnet.kube_api.watching import reflect

pytestmark = pytest.mark.anyio

TCP_FIN_WAIT2 = 5


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ApiServer]:
    with ApiServer(tmp_path, listen()) as running:
        yield running


def node_cache(server: ApiServer) -> NodeCache:
    return NodeCache(Api(Server.of(server.environ)), "n1")


async def test_errors_give_the_reason_and_a_remedy(server: ApiServer) -> None:
    api = Api(Server.of(server.environ))
    server.refuses = 403
    with pytest.raises(ApiError, match=r"injected failure \(403\); apply the manifest's") as caught:
        await api.request("GET", "/api/v1/nodes")
    assert caught.value.status == 403


async def test_request_times_out(server: ApiServer) -> None:
    api = Api(Server.of(server.environ))
    server.is_silent = True
    with pytest.raises(ApiError, match=r"no response in 0\.3 s"):
        await api.request("GET", "/api/v1/nodes", timeout_s=0.3)
    server.is_silent = False


async def test_connection_refused(tmp_path: Path) -> None:
    with ApiServer(tmp_path, listen()) as gone:
        environ = gone.environ
    with pytest.raises(ApiError, match="API server 127") as caught:
        await Api(Server.of(environ)).request("GET", "/api/v1/nodes")
    assert caught.value.status == 0


async def test_another_server_is_not_trusted(server: ApiServer, tmp_path: Path) -> None:
    with ApiServer(tmp_path / "other", listen()) as other:
        environ = server.environ | {"KUBERNETES_SERVICE_ACCOUNT": str(other.account)}
        with pytest.raises(ApiError, match="CERTIFICATE_VERIFY_FAILED"):
            await Api(Server.of(environ)).request("GET", "/api/v1/nodes")
    assert server.requests == [], "it must not see the token"


async def test_a_renewed_authority_is_trusted(server: ApiServer, tmp_path: Path) -> None:
    file = server.account / "ca.crt"
    renewed = file.read_bytes()
    with ApiServer(tmp_path / "other", listen()) as other:
        file.write_bytes((other.account / "ca.crt").read_bytes())
    async with Api(Server.of(server.environ)).session() as api:
        with pytest.raises(ApiError, match="CERTIFICATE_VERIFY_FAILED"):
            await api.request("GET", "/api/v1/nodes")
        file.write_bytes(renewed)
        assert await api.request("GET", "/api/v1/nodes")


@pytest.mark.parametrize(
    ("environ", "message"),
    [
        ({}, "KUBERNETES_SERVICE_HOST: "),
        ({"KUBERNETES_SERVICE_HOST": "h", "KUBERNETES_SERVICE_PORT": "x"}, "_PORT: 'x'"),
    ],
)
def test_not_in_a_pod(environ: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Server.of(environ)


@pytest.mark.fake_clock
async def test_cache_tracks_changes_and_survives_an_outage(server: ApiServer) -> None:
    for number in range(1, 251):
        server.add_node(f"n{number}", f"192.0.2.{number}")
    copy = node_cache(server)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(copy.run)
        await until(lambda: len(copy.nodes) == 250, "all pages")
        assert copy.own is not None
        assert copy.own.address == "192.0.2.1"
        server.delete_node("n7")
        server.add_node("n8", "192.0.2.250")
        await until(lambda: "n7" not in copy.nodes, "a deletion")
        await until(lambda: copy.nodes["n8"].address == "192.0.2.250", "a change")
        server.abort_watches()
        server.add_node("n300")
        await until(lambda: "n300" in copy.nodes, "a change after the watch was aborted")
        server.refuses = 500
        server.abort_watches()
        await until(lambda: "(500)" in copy.problem(), "the problem is named")
        assert len(copy.nodes) == 250
        server.delete_node("n9")
        server.forget_changes()
        server.add_node("n301")  # a version after the compaction, from which a watch can go on
        server.refuses = 0
        await until(lambda: "n9" not in copy.nodes and not copy.problem(), "a new list")
        tasks.cancel_scope.cancel()


@pytest.mark.fake_clock
async def test_a_token_that_expired(server: ApiServer) -> None:
    server.add_node("n1")
    copy = node_cache(server)
    server.renew_token("second")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(copy.run)
        await until(lambda: "restart the DaemonSet weave-net" in copy.problem(), "refusal")
        (server.account / "token").write_text("second")
        await until(lambda: copy.own is not None and not copy.problem(), "the file is read again")
        tasks.cancel_scope.cancel()


@pytest.mark.fake_clock
async def test_a_server_restored_from_a_backup(server: ApiServer) -> None:
    server.add_node("n1")
    backup, revision = dict(server.nodes), server.revision
    for number in range(2, 9):
        server.add_node(f"n{number}")
    copy = node_cache(server)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(copy.run)
        await until(lambda: len(copy.nodes) == 8, "all nodes")
        server.add_node("n9")
        await until(lambda: "n9" in copy.nodes, "a watch")
        server.restore(backup, revision)
        await until(lambda: list(copy.nodes) == ["n1"], "the earlier state")
        tasks.cancel_scope.cancel()


async def test_wrong_node_name_is_reported(server: ApiServer) -> None:
    server.add_node("n2")
    copy = node_cache(server)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(copy.run)
        await until(lambda: "the cluster has no node n1; NODE_NAME" in copy.problem(), "advice")
        tasks.cancel_scope.cancel()


async def test_an_intermediate_ca_is_trusted(tmp_path: Path) -> None:
    with ApiServer(tmp_path, listen(), intermediate=True) as server:
        assert await Api(Server.of(server.environ)).request("GET", "/api/v1/nodes")


async def test_pages_and_watch_share_a_connection(server: ApiServer) -> None:
    for number in range(1100):
        server.add_node(f"n{number}")
    copy = node_cache(server)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(copy.run)
        await until(lambda: any("watch" in each for each in server.queries), "a watch")
        tasks.cancel_scope.cancel()
    assert len(copy.nodes) == 1100
    assert (len(server.queries), len(server.ports)) == (4, 1)


@pytest.mark.fake_clock
async def test_tasks_share_the_idle_connections(server: ApiServer) -> None:
    api = Api(Server.of(server.environ))
    async with api.session():
        for _ in range(5):
            async with anyio.create_task_group() as tasks:
                for _ in range(2):
                    tasks.start_soon(api.request, "GET", "/api/v1/nodes")
            with pytest.raises(ApiError, match="404"):
                await api.request("GET", "/api/v1/nodes/none")
    assert (len(server.requests), len(server.ports)) == (15, 2)


async def test_a_connection_that_is_reset_at_once_is_an_api_error(server: ApiServer) -> None:
    async def reset_all(listener: socket.socket, delay: int) -> None:
        while True:
            with suppress(BlockingIOError), listener.accept()[0] as accepted:
                accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            for _ in range(delay):
                await anyio.lowlevel.checkpoint()

    with listen() as listener:
        listener.setblocking(False)
        api = Api(Server(*listener.getsockname(), server.account))
        for delay in range(1, 20):  # the reset meets each step of the client
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(reset_all, listener, delay)
                with pytest.raises(ApiError):
                    await api.request("GET", "/api/v1/nodes")
                tasks.cancel_scope.cancel()


async def test_an_ended_idle_connection_is_replaced_and_only_a_get_is_sent_twice(
    server: ApiServer,
) -> None:
    server.add_node("n1")
    live: set[SocketStream] = set()

    async def copy(source: SocketStream, sink: SocketStream, client: SocketStream) -> None:
        with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
            async for data in source:
                if client not in live:
                    break
                await sink.send(data)
        await sink.aclose()

    async def balance(client: SocketStream) -> None:
        """Forward a connection, and end it at the first byte after it has left ``live``."""
        live.add(client)
        async with client, await anyio.connect_tcp(server.host, server.port) as backend:
            tasks.start_soon(copy, backend, client, client)
            await copy(client, backend, client)

    listener = await anyio.create_tcp_listener(local_host=server.host)
    api = Api(Server(server.host, listener.extra(SocketAttribute.local_port), server.account))
    async with listener, anyio.create_task_group() as tasks, api.session():
        tasks.start_soon(listener.serve, balance)
        first = await api.request("GET", "/api/v1/nodes/n1")
        live.clear()
        assert await api.request("GET", "/api/v1/nodes/n1") == first
        live.clear()
        with pytest.raises(ApiError):  # the server may have acted on it
            await api.request("POST", f"{NAMESPACES}/default/events", body={})
        await api.request("GET", "/api/v1/nodes/n1")
        await (ended := live.pop()).send_eof()
        raw = ended.extra(SocketAttribute.raw_socket)
        await until(
            lambda: raw.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == TCP_FIN_WAIT2,
            "the client's kernel has the end before the reuse",
        )
        await api.request("POST", f"{NAMESPACES}/default/events", body={})
        tasks.cancel_scope.cancel()
    assert [method for method, _ in server.requests] == ["GET", "GET", "GET", "POST"]


@pytest.mark.fake_clock
async def test_a_listed_node_stays_known_through_outages_and_refusals(server: ApiServer) -> None:
    server.add_node("n1")
    copy = node_cache(server)
    assert "has not arrived" in copy.access_problem()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(copy.run)
        await until(lambda: copy.own is not None, "the list")
        server.add_node("n2")
        await until(lambda: "n2" in copy.nodes, "a watch")
        server.refuses = 500
        server.abort_watches()
        await until(lambda: "(500)" in copy.problem(), "an outage")
        assert not copy.access_problem()
        server.refuses = 403
        await until(lambda: "(403)" in copy.problem(), "a refusal")
        assert not copy.access_problem()
        server.refuses = 0
        await until(lambda: not copy.problem(), "the rights are back")
        tasks.cancel_scope.cancel()


@pytest.mark.fake_clock
async def test_a_session_outlives_a_cancelled_request(server: ApiServer) -> None:
    async with Api(Server.of(server.environ)).session() as api:
        server.is_silent = True
        with pytest.raises(ApiError, match="no response"):
            await api.request("GET", "/api/v1/nodes", timeout_s=0.3)
        server.is_silent = False
        assert await api.request("GET", "/api/v1/nodes")


async def test_a_list_is_not_read_whole(server: ApiServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weftnet.kube_api.reflector.OBJECT_LEN_MAX", 40_000)
    monkeypatch.setattr("weftnet.kube_api.api._PIECE_LEN", 4000)
    for number in range(600):
        server.add_node(f"n{number}")
    copy = node_cache(server)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(copy.run)
        await until(lambda: len(copy.nodes) == 600, "all nodes")
        tasks.cancel_scope.cancel()


@pytest.mark.fake_clock
@pytest.mark.parametrize("versions", [["v1beta1"], [], None])
async def test_objects_stay_while_their_definition_does(
    server: ApiServer, versions: list[str] | None
) -> None:
    server.collections[CLUSTER_POLICIES].put({"metadata": {"name": "deny"}})
    copy = ApiStore(ApiSource(CLUSTER_POLICIES, optional=True), bytes)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(reflect, Api(Server.of(server.environ)), copy, bool)
        await until(lambda: server.requests.count(("GET", CLUSTER_POLICIES)) == 2, "a watch")
        server.policy_versions = versions
        server.abort_watches()
        await until(lambda: copy.is_unserved or not copy.items, "the version is gone")
        assert list(copy.items) == ([] if versions is None else ["deny"])
        server.policy_versions = ["v1alpha2"]
        await until(lambda: bool(copy.items) and not copy.is_unserved, "the version is back")
        tasks.cancel_scope.cancel()


async def test_stores_of_one_source_share_a_watch(server: ApiServer) -> None:
    api, pods = Api(Server.of(server.environ)), server.collections[PODS]
    first, second, late = (ApiStore(store.pods(), read) for read in (bytes, len, len))
    pods.put({"metadata": {"name": "a"}})
    async with anyio.create_task_group() as others:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(reflect, api, first, bool)
            others.start_soon(reflect, api, second, bool)
            await until(lambda: first.synced and second.synced, "a list")
            pods.put({"metadata": {"name": "b"}})
            await until(lambda: "b" in first.items and "b" in second.items, "an event")
            assert len(server.requests) == 2
            others.start_soon(reflect, api, late, bool)
            await until(lambda: late.items == second.items, "a list for the late store")
            tasks.cancel_scope.cancel()
        pods.remove("a")
        await until(lambda: [*late.items, *second.items] == ["b", "b"], "another store reads on")
        others.cancel_scope.cancel()
    assert (list(first.items), api.watches) == (["a", "b"], {})


@pytest.mark.fake_clock
async def test_changes_arrive_among_frequent_reports(server: ApiServer) -> None:
    server.add_node("n1")
    copy = node_cache(server)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(copy.run)
        await until(lambda: copy.own is not None, "the list")
        for _ in range(60):
            server.beat("n1")
            await anyio.sleep(0.02)
        server.add_node("n2")
        await until(lambda: "n2" in copy.nodes, "no pause for each report", timeout_s=20)
        tasks.cancel_scope.cancel()
