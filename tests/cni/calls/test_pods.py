"""Tests that the node releases pods that ended without a DEL, by polling the list of sandboxes."""

from __future__ import annotations

import os
from pathlib import Path

import anyio
import pytest

from tests.cni.calls.runtime import Pod, RealCniService
from tests.cni.calls.watched import POD, Watched, call
from tests.containers.runtimes.cri.served import FakeRuntime, hosted
from tests.waiting import until_sync
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.cni.dispatch import Dispatcher
from weftnet.cni.pending_releases import PendingReleases
from weftnet.cni.readiness import LastReady
from weftnet.cni.request import CniRequest
from weftnet.containers.liveness.sources import SANDBOX_GRACE_S, query_sandboxes
from weftnet.containers.runtimes.names import CRI_VARIABLE


def test_a_sandbox_missing_in_two_polls_is_released(tmp_path: Path) -> None:
    one = Watched(tmp_path)
    for name in ("lives", "gone", "ended", "back"):
        one.calls.begin(call(name), None)
    one.calls.begin(call("podman", "IgnoreUnknown=1"), None)
    one.calls.end(call("ended"))
    one.sandboxes = {"lives"}
    assert one.poll(0) == []
    one.sandboxes = {"lives", "back"}
    assert one.poll(SANDBOX_GRACE_S - 1) == []
    assert one.poll(SANDBOX_GRACE_S) == ["gone"]
    # also what an earlier control has written
    again = Watched(tmp_path)
    again.sandboxes = {"lives"}
    assert again.poll(0) == ["gone"]
    assert again.poll(SANDBOX_GRACE_S) == ["back", "gone"]


def test_a_failed_poll_releases_nothing(tmp_path: Path) -> None:
    one = Watched(tmp_path)
    one.calls.begin(call("gone"), None)
    assert one.poll(0) == []
    one.sandboxes = None
    assert one.poll(10 * SANDBOX_GRACE_S) == []


def test_a_pod_is_not_released_during_a_call_and_a_failed_release_is_retried(
    tmp_path: Path,
) -> None:
    one = Watched(tmp_path)
    one.calls.begin(call("gone"), None)
    one.poll(0)
    one.busy.add("gone")
    assert one.poll(SANDBOX_GRACE_S) == []
    one.busy.clear()
    one.calls.pending.rmdir()
    one.calls.pending.touch()
    one.poll(SANDBOX_GRACE_S)
    one.calls.pending.unlink()
    assert one.poll(SANDBOX_GRACE_S) == ["gone"]


@pytest.mark.anyio
async def test_a_release_that_an_add_has_completed_does_not_undo_the_add(tmp_path: Path) -> None:
    commands = []

    class Recorder:
        async def add(self, call):
            commands.append(f"ADD {call.container_id}")

        async def delete(self, given):
            commands.append(f"DEL {given.container_id}")
            if given.container_id == "slow":  # "back" returns after the releases were listed
                await dispatcher.handle(request("ADD", "back"), None)

    def request(command: str, container: str) -> CniRequest:
        more = {"CNI_COMMAND": command, "CNI_NETNS": "/none", "CNI_PATH": "/none"}
        config = b'{"cniVersion": "1.0.0", "name": "weave", "type": "weave-net"}'
        return CniRequest("weave-net", {**call(container).variables, **more}, config)

    orphans = Watched(tmp_path).calls
    pending = PendingReleases(orphans.pending)
    plugins, served = {"weave-net": Recorder()}, LastReady(tmp_path / "cni.sock")
    dispatcher = Dispatcher(plugins, pending, served, None, orphans, KeyedLocks())
    await pending.write(request("DEL", "slow"))
    os.utime(next(pending.directory.iterdir()), (0, 0))
    await pending.write(request("DEL", "back"))
    assert await dispatcher.drain() == 0
    assert commands == ["DEL slow", "DEL back", "ADD back"]


@pytest.mark.slow
def test_runtimes_are_queried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    socket = tmp_path / "cri.sock"
    monkeypatch.setenv(CRI_VARIABLE, f"unix://{socket}")
    assert anyio.run(query_sandboxes, str) is None, "nobody serves there"
    with FakeRuntime(socket, **hosted(web="a1", db="b2")):
        assert anyio.run(query_sandboxes, str) == {"a1", "b2"}
        assert anyio.run(query_sandboxes, lambda path: f"/nowhere{path}") is None
    with FakeRuntime(tmp_path / "docker.sock"):
        monkeypatch.setenv(CRI_VARIABLE, f"unix://{tmp_path}/docker.sock")
        assert anyio.run(query_sandboxes, str) is None, "none speaks the CRI"


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.parametrize(("namespace", "count"), [("shop", 1), ("web", 0)])
def test_without_a_uid_cri_dockerd_is_watched_and_podman_3_is_not(
    node: RealCniService, pod: Pod, namespace: str, count: int
) -> None:
    args = f"K8S_POD_NAMESPACE={namespace};K8S_POD_NAME=web;K8S_POD_INFRA_CONTAINER_ID=1"
    assert node.call("ADD", None, pod, CNI_ARGS=args).status == 0
    assert len(list((node.directory / "state" / "cni-pods").iterdir())) == count
    node.delete(pod, CNI_ARGS=args)


@pytest.mark.slow
@pytest.mark.netns
def test_a_pod_is_watched_from_add_to_del(node: RealCniService, pod: Pod) -> None:
    directory = node.directory / "state" / "cni-pods"
    assert node.call("ADD", None, pod, CNI_ARGS=POD).status == 0
    (file,) = directory.iterdir()
    node.delete(pod, CNI_ARGS=POD)
    assert not list(directory.iterdir())
    # one whose DEL was lost, as the node finds it
    assert node.call("ADD", None, pod, CNI_ARGS=POD).status == 0
    os.rename(file, node.pending / file.name)  # noqa: PTH104
    until_sync(lambda: not list(node.pending.iterdir()), "the release is carried out")
    node.audit()
