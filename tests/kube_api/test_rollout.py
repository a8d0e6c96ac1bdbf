"""Tests of the gate that lets one Node of a rolling update go first, and of a deleted pod's wait.

The update is from revision 1 to revision 2, on the Nodes a, b and c.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import anyio
import pytest

from tests.cluster.server import LEASES, ApiServer, listen
from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.rollout import PATIENCE_S, Gate
from weftnet.kube_pod.replacement import await_replacement

pytestmark = pytest.mark.anyio

FAILS: dict[str, Any] = {"ready": False, "restartCount": 2, "state": {"waiting": {}}}
PENDING: dict[str, Any] = {"ready": False, "state": {"waiting": {}}}
NOT_READY = "the updated pod a-2 on a is not ready"
NOT_YET = "the updated pod on a does not serve pods yet"
DOWN = [{"type": "Ready", "status": "Unknown"}]


def pod(node: str, revision: int, **container: Any) -> dict[str, Any]:
    metadata = {
        "name": f"{node}-{revision}",
        "creationTimestamp": f"2026-01-0{revision}T00:00:00Z",
        "labels": {"controller-revision-hash": str(revision)},
    }
    status = {"containerStatuses": [{"ready": True, "state": {"running": {}}} | container]}
    return {"metadata": metadata, "spec": {"nodeName": node}, "status": status}


def deleted(grace_s: int = 60, node: str = "a") -> dict[str, Any]:
    found = pod(node, 1)
    found["metadata"]["deletionGracePeriodSeconds"] = grace_s
    return found


def daemon_set(kind: str = "RollingUpdate", surge: object = "10%", **meta: str) -> dict[str, Any]:
    strategy = {"type": kind, "rollingUpdate": {"maxSurge": surge}}
    return {"metadata": meta, "spec": {"updateStrategy": strategy}}


class Update:
    """An update in which each Node has an old pod and a new one."""

    def __init__(self, server: ApiServer) -> None:
        self.server = server
        self.gates = {name: Gate(Api(Server.of(server.environ)), name, "2") for name in "abc"}
        server.collections[LEASES].objects = {}
        for name in self.gates:
            server.add_node(name)
            self.set_pods(name, pod(name, 1), pod(name, 2, ready=False))

    def set_pods(self, node: str, *pods: dict[str, Any]) -> None:
        others = (each for each in self.server.daemon_pods if each["spec"]["nodeName"] != node)
        self.server.daemon_pods = [*others, *pods]

    async def reason(self, node: str, now: float = 0.0) -> str:
        hold = await self.gates[node].find_hold(now)
        return "" if hold is None else hold.reason.partition(";")[0]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with ApiServer(tmp_path_factory.mktemp("account"), listen()) as running:
        yield running


@pytest.fixture
def update(server: ApiServer) -> Update:
    return Update(server)


@pytest.mark.fake_clock
async def test_one_goes_first_and_then_all(update: Update) -> None:
    reasons = {}

    async def check(node: str) -> None:
        reasons[node] = await update.reason(node)

    async with anyio.create_task_group() as tasks:
        for node in "abc":
            tasks.start_soon(check, node)
    (first,) = (node for node, reason in reasons.items() if not reason)
    update.set_pods(first, pod(first, 2))
    update.server.annotate(first, {"weft/revision": "2"})
    assert [await update.reason(node) for node in "abc"] == ["", "", ""]


@pytest.mark.slow
@pytest.mark.fake_clock
@pytest.mark.parametrize(
    ("pods", "shown", "at_first", "later"),
    [
        ([pod("a", 2, restartCount=5)], "2", "", ""),
        ([pod("a", 2)], "1", NOT_YET, NOT_YET),
        ([pod("a", 2, **FAILS)], "", NOT_READY, NOT_READY),
        ([pod("a", 2, ready=False, state={"terminated": {}})], "", NOT_READY, NOT_READY),
        pytest.param([pod("a", 2, ready=False)], "2", NOT_READY, NOT_READY, id="it fails later"),
        pytest.param([pod("a", 1), pod("a", 2)], "2", NOT_YET, "", id="the old pod stays"),
        pytest.param([pod("a", 2, **PENDING)], "", NOT_YET, "", id="pending"),
        pytest.param([pod("a", 1)], "2", "", "", id="its new pod is deleted"),
        pytest.param([], "", "", "", id="it has no pod any more"),
        ([pod("a", 2, **FAILS), pod("a", 3)], "", "a later update has begun on a", ""),
    ],
)
async def test_the_others_wait_for_the_first(
    update: Update, pods: list[dict[str, Any]], shown: str, at_first: str, later: str
) -> None:
    assert await update.reason("a") == ""
    update.set_pods("a", *pods)
    update.server.annotate("a", {"weft/revision": shown})
    assert [await update.reason("b", now) for now in (0, PATIENCE_S)] == [at_first, later]


@pytest.mark.slow
async def test_a_first_node_that_is_down_is_replaced_once(update: Update) -> None:
    assert await update.reason("a") == ""
    for first, then, expected in (
        ("a", "b", ""),
        ("b", "c", "the update has not succeeded on a and b"),
    ):
        update.set_pods(first, pod(first, 2))
        update.server.add_node(first, conditions=DOWN)
        assert "does not serve" in await update.reason(then)
        assert await update.reason(then, PATIENCE_S) == expected
    update.server.requests.clear()
    assert await update.reason("c", PATIENCE_S + 2)
    assert not update.server.requests, "a long wait makes few requests"
    update.server.delete_node("b")
    assert await update.reason("c", 2 * PATIENCE_S) == ""


@pytest.mark.fake_clock
async def test_a_pod_that_repairs_a_failed_update_does_not_wait(update: Update) -> None:
    assert await update.reason("a") == ""
    update.set_pods("a", pod("a", 2, **FAILS))
    for pods in (
        [pod("b", 2)],  # a restarted container
        [pod("b", 1, ready=False), pod("b", 2)],
        [pod("b", 1), pod("b", 3)],
    ):
        update.set_pods("b", *pods)
        assert await update.reason("b") == ""


async def test_a_list_that_lacks_the_new_pod_does_not_open_the_gate(update: Update) -> None:
    update.set_pods("a", pod("a", 1))
    assert "does not show this pod" in await update.reason("a")


async def test_an_error_is_no_consent(update: Update, monkeypatch: pytest.MonkeyPatch) -> None:
    update.set_pods("a", pod("a", 1) | {"metadata": 1})
    with pytest.raises(ApiError, match="cannot be parsed"):
        await update.reason("a")
    monkeypatch.setattr(update.server, "forbids_leases", True)
    with pytest.raises(ApiError, match="403"):
        await update.reason("b")


#: The pods of the Node, the DaemonSet, and the seconds for which the pod keeps running.
STOPS: dict[str, tuple[list[dict[str, Any]], dict[str, Any] | None, int]] = {
    "the host shuts down": ([pod("a", 1, ready=False)], daemon_set(), 0),
    "the API server hangs": ([deleted()], daemon_set(), 3),
    "deleted by force": ([pod("a", 2, **PENDING)], daemon_set(), 0),
    "uninstalled": ([deleted()], None, 0),
    "uninstalled in the foreground": ([deleted()], daemon_set(deletionTimestamp="2026"), 0),
    "onDelete": ([deleted()], daemon_set("OnDelete"), 0),
    "replace": ([deleted()], daemon_set(surge=0), 0),
    "replace, in per cent": ([deleted()], daemon_set(surge="0%"), 0),
    "no pod is scheduled": ([deleted()], daemon_set(), 10),
    "the image is not pulled": ([deleted(), pod("a", 2, **PENDING)], daemon_set(), 30),
    "a short grace period": ([deleted(8), pod("a", 2, **PENDING)], daemon_set(), 4),
    "the next pod crashes": ([deleted(), pod("a", 2, **FAILS)], daemon_set(), 0),
    "the next pod is ready": ([deleted(), pod("a", 2)], daemon_set(), 0),
}


@pytest.mark.fake_clock
@pytest.mark.parametrize("anyio_backend", [("asyncio", {"use_uvloop": False})])
@pytest.mark.parametrize("name", STOPS)
async def test_a_pod_waits_only_for_a_replacement(tmp_path: Path, name: str) -> None:
    with ApiServer(tmp_path / "account", listen()) as server:
        server.daemon_pods, server.daemon_set, wait_s = STOPS[name]
        server.is_silent = name == "the API server hangs"
        began = anyio.current_time()
        await await_replacement(server.environ | {"NODE_NAME": "a"})
        server.is_silent = False
        assert wait_s - 0.1 < anyio.current_time() - began < wait_s + 2.5
