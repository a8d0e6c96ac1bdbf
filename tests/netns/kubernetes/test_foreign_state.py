"""Tests of a node whose state was written in another cluster, or on another Node."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.cluster.server import NAMESPACES
from tests.cni.calls.runtime import Pod
from tests.netns.kube import Cluster, add
from tests.netns.support import netns, until_logged
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()


def reasons(cluster: Cluster) -> list[str]:
    return [each["message"] for each in cluster.api.events if each["reason"] == "StateSetAside"]


async def start_without_the_api(cluster: Cluster, host: Host, **environ: str) -> None:
    """Restart the node, and wait until it reports that its state is under suspicion."""
    await host.stop_weft()
    cluster.api.refuses = 503
    cluster.start(host, **environ)
    await until(lambda: bool(host.pids("router")), "a router", timeout_s=90)
    await until_logged(host, "[state-unconfirmed]")


async def test_a_state_is_set_aside_only_on_proof(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Lab(1) as lab:
        (host,) = lab.hosts
        argv = host.launch_argv(peers=[])
        del argv[argv.index("--name") : argv.index("--name") + 2]  # a pod chooses its own
        monkeypatch.setattr(Host, "launch_argv", lambda *_, **__: list(argv))
        with Cluster(lab, tmp_path) as cluster, closing(Pod("pod")) as pod:
            cluster.join(host)
            cluster.start(host)
            await cluster.serving(host)
            add(cluster, host, pod)
            first = cluster.api.annotations()["weft/seed"]
            system = cluster.api.collections[NAMESPACES].objects["kube-system"]

        # the same cluster with a new CA
        with Cluster(lab, _made(tmp_path / "rotated")) as cluster, closing(Pod("new")) as pod:
            cluster.api.collections[NAMESPACES].put(system)
            cluster.join(host)
            await start_without_the_api(cluster, host)
            assert b"may not be this node's" in cluster.call(host, "ADD", pod).stdout
            cluster.api.refuses = 0
            await cluster.serving(host, 90)
            await until(lambda: "weft/seed" in cluster.api.annotations(), "it is listed")
            assert cluster.api.annotations()["weft/seed"] == first
            assert not list(host.run_path.glob("set-aside-*"))

        # another cluster, whose API server responds late
        with Cluster(lab, _made(tmp_path / "other")) as cluster:
            cluster.join(host)
            await start_without_the_api(cluster, host)
            cluster.api.refuses = 0
            stopping = host.weft
            assert stopping is not None
            await until(lambda: stopping.returncode is not None, "the node stops", timeout_s=90)
            assert not cluster.api.annotations()
            await host.stop_weft()
            cluster.start(host)
            await cluster.serving(host, 90)
            await until(lambda: bool(reasons(cluster)), "an Event")
            assert "belongs to another cluster" in reasons(cluster)[0]
            second = cluster.api.annotations()["weft/seed"]
            assert second != first
            (aside,) = host.run_path.glob("set-aside-*")
            assert {"weft-data.db", "policy.state"} <= {each.name for each in aside.iterdir()}

            # a copy of the disk, as another Node
            await host.stop_weft()
            cluster.api.add_node("copy", "192.0.2.77")
            cluster.start(host, NODE_NAME="copy")
            await until(
                lambda: cluster.api.annotation("copy", "weft/peer") not in ("", second),
                "a new peer",
                timeout_s=90,
            )
            await until(lambda: len(reasons(cluster)) == 2, "an Event")
            assert f"belongs to the Node {host.name}" in reasons(cluster)[1]
            assert f'"{second}":"uid-of-{host.name}"' in cluster.api.annotations()["weft/nodes"]


def _made(directory: Path) -> Path:
    directory.mkdir()
    return directory
