"""Tests of the manual's steps after an etcd restore, and after a service account key rotation."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator

import pytest

from tests.kubernetes.checks import all_answer
from tests.lab.kubernetes import web
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.lab.kubernetes.traffic import flowing
from tests.netns.support import netns
from tests.waiting import until

pytestmark = [*netns(900), pytest.mark.daily]

DENY_INGRESS = {
    "apiVersion": "networking.k8s.io/v1",
    "kind": "NetworkPolicy",
    "metadata": {"name": "closed"},
    "spec": {"podSelector": {}},
}


@pytest.fixture(scope="module")
async def cluster(anyio_backend: object) -> AsyncIterator[Cluster]:
    async with Cluster(2) as cluster:
        await cluster.install()
        yield cluster


@pytest.fixture
async def servers(cluster: Cluster) -> web.Web:
    """Return the pods that run now, since a test may replace them."""
    servers = await web.start(cluster)
    await cluster.rolled_out()
    return servers


def restart(node: KubeNode, program: str) -> None:
    node.start(*node.logs[program].argv)


async def restart_control_plane(cluster: Cluster) -> None:
    await cluster.restart_api()
    for program in ("kube-controller-manager", "kube-scheduler"):
        restart(cluster.nodes[0], program)


async def test_the_policies_of_a_restored_etcd_are_enforced(
    cluster: Cluster, servers: web.Web
) -> None:
    """The restore bumps no revision, so the nodes have seen later ones than the server has."""
    first, second = cluster.nodes

    async def with_etcd_stopped(script: str) -> None:
        first.logs["etcd"].close()
        await first.host.run("sh", "-ec", f"cd /var/lib; {script}")
        restart(first, "etcd")

    async def is_denied() -> bool:
        connect = f"</dev/tcp/{servers.addresses[second.name]}/80"
        return bool(
            (await first.host.run("timeout", "2", "bash", "-c", connect, check=False)).returncode
        )

    async def kubelets_know_pods() -> bool:
        pods = servers.pods.values()
        return not any([(await cluster.ask("exec", pod, "--", "true")).returncode for pod in pods])

    await cluster.apply(json.dumps(DENY_INGRESS))
    await until(is_denied, "the policy is enforced", poll_s=0.5)
    await with_etcd_stopped("cp -a etcd/member snapshot")
    writes = [
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"lost-{number}"}}
        for number in range(300)
    ]
    await cluster.apply(json.dumps({"apiVersion": "v1", "kind": "List", "items": writes}))
    await cluster.kubectl("delete", "networkpolicy/closed")
    await all_answer(cluster, servers)

    cluster.stop_api()
    await with_etcd_stopped("rm -r etcd/member; mv snapshot etcd/member")
    await restart_control_plane(cluster)
    for node in cluster.nodes:
        node.start_kubelet()
    await until(is_denied, "the restored policy is enforced", timeout_s=60, poll_s=0.5)
    await cluster.kubectl("delete", "networkpolicy/closed")
    await until(kubelets_know_pods, "the restarted kubelets have their pods", poll_s=0.5)
    await all_answer(cluster, servers)


async def test_a_restart_after_a_key_rotation_keeps_the_connections(
    cluster: Cluster, servers: web.Web
) -> None:
    async def names_the_remedy() -> bool:
        done = await cluster.ask("exec", *DAEMON_SET, "--", "weft", "status")
        return "whose new pods get new tokens" in done.stdout

    async with flowing(cluster, servers) as silence:
        await cluster.nodes[0].host.run("openssl", "genrsa", "-out", "/run/kubernetes/accounts.key")
        await restart_control_plane(cluster)
        await until(names_the_remedy, "the token is refused", timeout_s=120, poll_s=1)
        await cluster.kubectl("rollout", "restart", *DAEMON_SET)
        await cluster.rolled_out()
    assert silence.lost < 100, "a router that stops and starts loses hundreds"
    assert not await names_the_remedy()
    await cluster.kubectl("rollout", "restart", "daemonset/web")
    await all_answer(cluster, await web.start(cluster))
