"""Tests of policy queries on a running node, with an API server that supplies the Services."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.cluster import server
from tests.cluster.server import SERVICES, ApiServer, listen
from tests.policy.shop import CLOSED, cluster_of
from weftnet.base.errors import ConfigError
from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.nodes import ClusterNode
from weftnet.policy.kernel.selection import LocalPod
from weftnet.policy.queries.live import Knowledge, LiveQueries
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.model import Pod
from weftnet.policy.rules.objects import KnownPod

pytestmark = pytest.mark.anyio

DB = Pod("shop", "db", {"app": "db"}, addresses=("10.32.0.7",))
PODS = {
    DB.key: KnownPod(DB, node="n1"),
    "shop/agent": KnownPod(Pod("shop", "agent"), node="n1", has_network=False, host_network=True),
    "shop/done": KnownPod(Pod("shop", "done"), node="n1", has_network=False),
}
BRIDGES = {"10.32.0.1": "192.0.2.1", "10.40.0.0": "192.0.2.2"}
KNOWN = Knowledge(Rules.of(cluster_of(CLOSED).policies, {}, BRIDGES), {DB.key: DB}, PODS, {})


def queries_of(api: ApiServer, known: Knowledge | None = KNOWN) -> LiveQueries:
    nodes = [ClusterNode(f"n{n}", "", f"192.0.2.{n}", True) for n in (1, 2)]
    return LiveQueries(Api(Server.of(api.environ)), lambda: known, lambda: nodes, "10.32.0.0/12")


async def test_nodes_are_known_and_services_are_listed_on_demand(tmp_path: Path) -> None:
    with ApiServer(tmp_path, listen()) as api:
        spec = {"clusterIP": "10.96.0.5", "selector": {"app": "db"}, "ports": [{"port": 80}]}
        meta = {"name": "data", "namespace": "shop"}
        api.collections[SERVICES].put({"metadata": meta, "spec": spec})
        queries = queries_of(api)
        for source in ("192.0.2.1", "10.32.0.1", "shop/agent"):
            assert (await queries.explain(source, "shop/db", "80")).result == "allowed"
        for source in ("192.0.2.2", "10.40.0.0"):
            assert (await queries.explain(source, "shop/db", "80")).result == "denied"
        assert api.requests == []
        for service in ("10.96.0.5", "shop/data"):
            found = await queries.explain("shop/app=web", service, "80")
            assert next(found.lines()) == "shop/app=web → Service shop/data, TCP 80: denied"
        assert api.requests == [("GET", SERVICES)]
        with pytest.raises(ConfigError, match="there is no pod shop/done"):
            await queries.explain("shop/done")


async def test_a_pod_that_the_api_does_not_show_gets_the_verdict_of_the_kernel(
    tmp_path: Path,
) -> None:
    known = replace(KNOWN, unknown=[LocalPod("shop/static", ("10.32.0.8",))])
    with ApiServer(tmp_path, listen()) as api:
        queries = queries_of(api, known)
        for target, port in (("shop/static", "80"), ("10.32.0.8", "")):
            found = await queries.explain("shop/db", target, port)
            assert found.result == "denied"
            assert "the API server does not show it" in found.sides[1].reason
        assert (await queries.explain("shop/static", "192.0.2.2", "80")).result == "allowed"


async def test_what_the_node_cannot_know_is_said(tmp_path: Path) -> None:
    with ApiServer(tmp_path, listen()) as api:
        api.refuses = 403
        found = await queries_of(api).explain("shop/db", "10.96.0.5", "80")
        assert "policies see the pod behind a Service, and Services cannot" in found.assumed[-1]
        with pytest.raises(ConfigError, match="does not know the policies yet"):
            await queries_of(api, None).explain("shop/app=web", "shop/app=db", "80")


@pytest.mark.fake_clock
async def test_pods_that_are_not_watched_are_requested(tmp_path: Path) -> None:
    known = replace(KNOWN, rules=replace(KNOWN.rules, namespaces={"shop": {}, "lab": {}}))
    with ApiServer(tmp_path, listen()) as api:
        meta = {"name": "scan", "namespace": "lab"}
        api.collections[server.PODS].put({"metadata": meta, "status": {"podIP": "10.40.0.9"}})
        queries = queries_of(api, known)
        for source in ("lab/scan", "10.40.0.9"):
            found = await queries.explain(source, "shop/db", "80")
            assert next(found.lines()) == "lab/scan → shop/db, TCP 80: denied"
        assert b'"scan"' in b"".join([each async for each in await queries.state()])
        api.refuses = 500
        with pytest.raises(ConfigError, match=r"does not watch cannot be read: .*\(500\)"):
            await queries.explain("lab/scan", "shop/db", "80")
