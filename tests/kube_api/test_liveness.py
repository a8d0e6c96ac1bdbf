"""Tests of how watches detect a dead or recovered API server, and what they request meanwhile."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path

import anyio
import pytest

from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, PODS, POLICIES, ApiServer, listen
from tests.waiting import until
from weftnet.kube_api import api as client
from weftnet.kube_api import backoff
from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.store import ApiSource, ApiStore
from weftnet.kube_api.watching import list_once, reflect

pytestmark = pytest.mark.anyio


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ApiServer]:
    with ApiServer(tmp_path, listen()) as running:
        yield running


@asynccontextmanager
async def watching(
    server: ApiServer, *sources: ApiSource
) -> AsyncIterator[tuple[Api, list[ApiStore]]]:
    api, stores = Api(Server.of(server.environ)), [ApiStore(each, bytes) for each in sources]
    async with anyio.create_task_group() as tasks:
        for each in stores:
            tasks.start_soon(reflect, api, each, bool)
        await until(lambda: all(each.synced for each in stores), "the lists")
        yield api, stores
        tasks.cancel_scope.cancel()


async def test_any_success_ends_the_back_off_of_all_watches(
    server: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backoff, "BACKOFF_S", (3600, 3600))
    monkeypatch.setattr(backoff, "_SMALL_MAX_S", 3600)
    async with watching(server, *map(ApiSource, (PODS, POLICIES, NAMESPACES))) as (api, stores):
        await until(lambda: len(server.requests) == 6, "the watches")
        server.refuses = 503
        server.abort_watches()
        await until(lambda: all("503" in each.problem for each in stores), "the outage")
        server.refuses = 0
        await anyio.sleep(0.2)
        assert all(each.problem for each in stores)
        await api.request("GET", "/api/v1/nodes")
        await until(lambda: not any(each.problem for each in stores), "all are back")


@pytest.mark.fake_clock
@pytest.mark.parametrize("anyio_backend", [("asyncio", {"use_uvloop": False})])
@pytest.mark.parametrize(("nodes", "longest_s"), [(3, 3), (1000, 5)])
async def test_one_request_at_a_time_probes_a_server_that_is_down(
    nodes: int, longest_s: float, anyio_backend: tuple
) -> None:
    async def probe() -> None:
        while True:
            await shared.wait()
            times.append(anyio.current_time())

    shared, times = backoff.ClientBackoff(random.Random(1)), []
    shared.nodes = nodes
    with anyio.move_on_after(45):
        async with anyio.create_task_group() as tasks:
            for _ in range(100):
                tasks.start_soon(probe)
    pauses = [later - earlier for earlier, later in pairwise(times[6:])]
    assert longest_s / 2 <= min(pauses) <= max(pauses) <= longest_s + 0.5


async def test_a_watch_without_bookmarks_is_replaced(
    server: ApiServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(client, "SILENCE_S", 1.0)
    server.bookmarks_s = 0.01
    async with watching(server, ApiSource("/api/v1/nodes")) as (_, (nodes,)):
        await anyio.sleep(1.5)
        assert len(server.queries) == 2, "bookmarks keep it"
        server.bookmarks_s, server.is_silent = 3600, True
        await until(lambda: "silent" in nodes.problem, "it is noticed")
        assert anyio.current_time() - nodes.stale_at >= 1
        server.is_silent = False
        await until(lambda: not nodes.problem, "it is replaced")
        assert nodes.past_problem[0] >= 1
    assert server.queries[2]["resourceVersionMatch"] == "NotOlderThan"
    assert len(server.ports) == 2
    assert [each.message for each in caplog.records][:1] == ["API watch failed"]


@pytest.mark.parametrize("sign", ["watch ends", "watch fails", "single list"])
async def test_one_sign_of_a_restore_replaces_all_watches(server: ApiServer, sign: str) -> None:
    policies, spaces = server.collections[POLICIES], server.collections[NAMESPACES]
    async with watching(server, ApiSource(POLICIES), ApiSource(NAMESPACES)) as (api, stores):
        saved = [(each, each.objects, each.revision) for each in (policies, spaces)]
        for each in (policies, spaces):
            each.put({"metadata": {"name": "lost"}})
        await until(lambda: all("lost" in each.items for each in stores), "the changes")
        for each, objects, revision in saved:  # a load balancer keeps the watches open
            each.objects, each.revision, each.changes = objects, revision, []
        if sign == "single list":
            within = POLICIES.replace("/networkp", "/namespaces/x/networkp")
            await list_once(api, ApiSource(within), bytes, 10)
        else:
            policies.refuses = 500 * (sign == "watch fails")
            policies.generation += 1
        await until(lambda: all("lost" not in each.items for each in stores), "both are listed")


async def test_a_restored_server_that_has_passed_its_old_version_is_noticed(
    server: ApiServer,
) -> None:
    policies = server.collections[POLICIES]
    async with watching(server, ApiSource(POLICIES)) as (_, (store,)):
        restore = server.back_up()
        policies.put({"metadata": {"name": "lost"}})
        await until(lambda: "lost" in store.items, "the change")
        server.refuses = 503
        restore()
        await until(lambda: "503" in store.problem, "the outage")
        for name in ("first", "second"):
            policies.put({"metadata": {"name": name}})
        server.refuses = 0
        await until(lambda: set(store.items) == {"first", "second"}, "the new history")


@pytest.mark.slow
async def test_a_missing_definition_is_watched_and_not_polled(
    server: ApiServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "SILENCE_S", 0.3)
    server.policy_versions = None
    server.collections[CLUSTER_POLICIES].put({"metadata": {"name": "deny"}})
    async with watching(server, ApiSource(CLUSTER_POLICIES, optional=True)) as (_, (policies,)):
        before = len(server.requests)
        await until(lambda: len(server.requests) > before + 6, "renewals")
        assert all("definitions" in path for _, path in server.requests[before:])
        assert not policies.problem
        server.policy_versions = ["v1alpha2"]
        await until(lambda: "deny" in policies.items, "it is defined")
