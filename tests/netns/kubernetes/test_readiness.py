"""Tests of when a pod of the DaemonSet is Ready, both on standby next to the old pod and alone."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from signal import SIGTERM

import anyio.to_thread
import pytest

from tests.cni.calls.runtime import Pod
from tests.kube_api import test_rollout as objects
from tests.netns.kube import Cluster, add
from tests.netns.kubernetes.nodes import NodePod, connected, event
from tests.netns.support import netns
from tests.waiting import until
from weftnet.cni.codes import CniCode
from weftnet.cni.install import CONFLIST
from weftnet.lab.lab import Lab

pytestmark = [*netns(400), pytest.mark.usefixtures("short_timers")]


def events(cluster: Cluster) -> str:
    return "\n".join(each["message"] for each in cluster.api.events)


@pytest.mark.daily
async def test_only_a_pod_that_can_serve_replaces_the_old_one(tmp_path: Path) -> None:
    """The update that finally passes changes the password, and keeps the nodes connected."""
    old = {"weave-passwd": "the old password\n"}
    both = {"weave-passwd": "the new password", "weave-passwd-old": old["weave-passwd"]}
    async with Lab(2, containers=0) as lab:
        host, other = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            for each in lab.hosts:
                cluster.join(each)
            running = [NodePod(cluster, each, "first", old) for each in lab.hosts]
            for pod in running:
                await pod.ready()
            await host.wait_established(1)

            for name, secret, environ, words in (
                ("key", {"password": "x"}, {}, "the Secret weave-passwd has no key"),
                ("typo", old, {"HAIRPIN_MODE": "perhaps"}, "HAIRPIN_MODE"),
            ):
                line = await NodePod(cluster, host, name, secret, **environ).fails()
                assert words in line
                assert line.removeprefix("weft: ") in events(cluster)

            pod = NodePod(cluster, host, "forgotten", {})
            await pod.unready("has had a password")
            await pod.delete()
            pod = NodePod(cluster, host, "clear", {}, WEFT_NO_PASSWORD="1")
            await pod.unready("the running router encrypts")
            assert "the running router encrypts" in events(cluster)
            await pod.delete()

            host.ip("route add fd00:32:0:7::/64 dev lo")
            pod = NodePod(cluster, host, "prefix", old, IPALLOC_RANGE6="fd00:32::/56")
            await pod.unready("overlaps the host's route to fd00:32:0:7::/64")
            await pod.delete()

            plugins = host.run_path / "bin"
            plugins.mkdir()
            cluster.api.refuses, cluster.api.denied = 503, {"watch networkpolicies"}
            extra = {"CNI_EXTRA_PLUGINS": '[{"type": "tuning"}]'}
            extra["WEAVE_CNI_PLUGIN_DIR"] = f"/run/{host.name}/bin"
            pod = NodePod(cluster, host, "second", both, POD_REVISION="r2", **extra)
            await pod.unready("the plugin tuning is not in")
            (plugins / "tuning").touch()
            await pod.unready("(503)")
            await running[0].ready()  # an outage is no fault of the running pod
            cluster.api.refuses = 0
            await pod.unready("may not watch networkpolicies")
            cluster.api.denied = set()
            await pod.ready()

            assert not cluster.api.annotation(host.name, "weft/revision")
            await running[0].delete()

            def has_confirmed() -> bool:
                return cluster.api.annotation(host.name, "weft/revision") == "r2"

            await until(has_confirmed, "the new pod confirms that it serves", timeout_s=90.0)
            await other.wait_established(1)
            status = await host.weft_command("status", "--http-addr", host.http_socket)
            assert "have only the old password" in status
            assert "remove the key weave-passwd-old" in status
            (plugins / "tuning").unlink()
            await event(cluster, host, "tuning", "[cni-files-missing]")
            assert pod.is_ready, "all nodes may lack the plugin"

            for each in (pod, running[1]):  # all at once, so that no router is left to compare with
                await each.delete()
            line = await NodePod(cluster, host, "lost", {}).fails(78)
            assert "WEFT_NO_PASSWORD=1" in line
            for each in lab.hosts:
                pod = NodePod(cluster, each, "off", {}, WEFT_NO_PASSWORD="1")
            await pod.ready()


@pytest.mark.daily
async def test_deleted_pods_forward_until_pods_with_other_settings_stand_by(tmp_path: Path) -> None:
    """No rolling update would change the port, or turn encryption off."""
    async with Lab(2, containers=0) as lab:
        host, other = lab.hosts
        with (
            Cluster(lab, tmp_path) as cluster,
            closing(Pod("one")) as one,
            closing(Pod("two")) as two,
        ):
            for each in lab.hosts:
                cluster.join(each)
            secret = {"weave-passwd": "the old password"}
            pods = [NodePod(cluster, each, "1", secret, POD_REVISION="1") for each in lab.hosts]
            for pod in pods:
                await pod.ready()
            add(cluster, host, one)
            ping = ("ping", "-c1", "-w20", add(cluster, other, two))
            cluster.api.daemon_set = objects.daemon_set()

            for revision, port in (("2", "6783"), ("3", "7000")):
                deleted = [objects.deleted(200, each.name) for each in lab.hosts]
                starting = [objects.pod(each.name, 2, ready=False) for each in lab.hosts]
                cluster.api.daemon_pods = deleted + starting
                environ = {"POD_REVISION": revision, "WEAVE_PORT": port, "WEFT_NO_PASSWORD": "1"}
                old = pods
                for pod in old:
                    pod.process.kill(SIGTERM)
                pods = [NodePod(cluster, each, revision, {}, **environ) for each in lab.hosts]
                for pod in pods:
                    await pod.ready()
                assert all(pod.is_ready for pod in old)
                one.run(*ping)
                cluster.api.daemon_pods = deleted + [objects.pod(h.name, 2) for h in lab.hosts]
                for pod in old:
                    assert "another node takes over" in await pod.ends()
                await connected(host, other)
                assert not (await host.report())["Router"]["Encryption"]
                one.run(*ping)
            assert (await host.report())["Router"]["Port"] == 7000
            assert "does not replace" not in events(cluster)

            cluster.api.daemon_pods = [objects.pod(host.name, 2)]
            with anyio.fail_after(20):  # the pod is not deleted, as when its host shuts down
                await pods[0].delete()


@pytest.mark.daily
async def test_a_node_that_is_held_back_adds_no_pod_by_its_old_list(tmp_path: Path) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        (host.run_path / "net.d").mkdir()
        listed = '{"name": "weave", "plugins": [{"type": "weave-net", "weaveManaged": true}]}'
        (host.run_path / "net.d" / CONFLIST).write_text(listed)
        host.ip("link add cni0 type veth peer name far", "link set cni0 up", "link set far up")
        host.ip("addr add 10.32.0.1/24 dev cni0")
        with Cluster(lab, tmp_path) as cluster, closing(Pod("one")) as one:
            cluster.join(host)
            pod = NodePod(cluster, host, "first", {})
            await pod.unready("cni0")
            outcome = await anyio.to_thread.run_sync(cluster.call, host, "ADD", one)
            assert outcome.code == CniCode.TRY_AGAIN
            assert "cni0" in str(outcome.error)
            host.ip("link delete cni0")
            await pod.ready()
            assert add(cluster, host, one)
            assert "--password-file" not in pod.process.stderr()
