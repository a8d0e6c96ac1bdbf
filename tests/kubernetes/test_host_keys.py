"""Tests of the Helm chart's value ``encryption.hostKeys``.

The file's name sorts early, so that these tests run before the shared cluster starts.
"""

from __future__ import annotations

import json

import pytest

from tests.busy_router import load_tap_queues
from tests.helm import CHART, needs_helm
from tests.kubernetes.test_helm_upgrade import SYSTEM, helm
from tests.lab.kubernetes import web
from tests.lab.kubernetes.cluster import Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.lab.kubernetes.traffic import flowing, pod_namespace
from tests.netns.support import netns
from tests.waiting import until
from weftnet.kube_api.nodes import HOST_KEY

pytestmark = [*netns(1200), needs_helm, pytest.mark.alone]

OUTSIDE = "--as=system:serviceaccount:kube-system:weave-net-outside"


async def ask(node: KubeNode, *words: str):
    return json.loads(await node.host.weft_command(*words, "--json"))


async def token_of_pod(cluster: Cluster, node: KubeNode) -> str:
    """Return a token such as the kubelet gives to the node's pod."""
    (pod,) = (one for one in await cluster.network_pods() if one["spec"]["nodeName"] == node.name)
    bound = ("--bound-object-kind=Pod", f"--bound-object-name={pod['metadata']['name']}")
    return (await cluster.kubectl("create", "token", SYSTEM, "weave-net", *bound)).strip()


async def check_tap_queues(first: KubeNode, second: KubeNode, servers: web.Web) -> None:
    """Check that a pod's router may open the TAP queues, which only the sleeve's traffic needs."""
    paths = [
        f"/proc/{node.logs['containerd'].pid}/root"
        + await pod_namespace(node, servers.addresses[node.name])
        for node in (first, second)
    ]
    await until(lambda: len(first.host.pids("router")) == 1, "the predecessor has ended")
    load_tap_queues(*first.host.pids("router"), *paths, servers.addresses[second.name])


async def test_one_value_encrypts_a_running_cluster_and_a_deletion_revokes():
    async with Cluster(2) as cluster:
        first, second = cluster.nodes
        await helm(cluster, "install", "weftnet", str(CHART), "--set=encryption.disabled=true")
        # unlike the pods, kubectl reads what it patches
        await cluster.kubectl(
            "create", "clusterrole", "get", "--verb=get", "--resource=nodes/status"
        )
        account = "--serviceaccount=kube-system:weave-net"
        await cluster.kubectl("create", "clusterrolebinding", "get", "--clusterrole=get", account)
        servers = await web.start(cluster)

        async def is_locked() -> bool:
            return all([(await ask(node, "members"))["Locked"] for node in cluster.nodes])

        async with flowing(cluster, servers) as silence:
            values = "--set=encryption.hostKeys=true,workers=8"
            await helm(cluster, "upgrade", "weftnet", str(CHART), values)
            await until(is_locked, "the cluster locks itself", poll_s=1)
        print(silence)
        assert silence.longest_s < 1
        (connection,) = await ask(first, "status", "connections")
        assert connection["Encrypted"]

        async def is_published() -> bool:
            annotations = (await cluster.get("node", second.name))["metadata"]["annotations"]
            return annotations[HOST_KEY] == f"{connection['Name']} {connection['HostKey']} locked"

        await until(is_published, "the Node has key and lock")
        assert "weave-passwd" not in await cluster.kubectl("get", SYSTEM, "secrets")
        status = await first.host.weft_command("status")
        assert "cannot be watched" not in status
        assert "host-keys-unconfined" not in status
        await check_tap_queues(first, second, servers)

        token = f"--token={await token_of_pod(cluster, first)}"
        patch = ("patch", token, "--subresource=status", "--dry-run=server", "node")
        for key in (HOST_KEY, "weft/denials-key"):
            for value in ("mine", None):
                change = f"--patch={json.dumps({'metadata': {'annotations': {key: value}}})}"
                assert (await cluster.ask(*patch, first.name, change)).returncode == 0
                refused = await cluster.ask(*patch, second.name, change)
                assert f"may change {HOST_KEY} and" in refused.stderr
        for verb, what, allowed in (
            ("watch", "nodes", "yes"),
            ("watch", "configmaps/weave-net-host-keys", "yes"),
            ("patch", "configmaps/weave-net-host-keys", "no"),
            ("list", "configmaps", "no"),
        ):
            done = await cluster.ask("auth", "can-i", SYSTEM, OUTSIDE, verb, what)
            assert done.stdout.strip() == allowed

        async def is_revoked() -> bool:
            listed = (await ask(first, "members"))["Members"]
            return {each["NickName"]: each["Role"] for each in listed}[second.name] == "revoked"

        await cluster.kubectl("delete", "node", second.name)
        await until(is_revoked, "the deleted Node is revoked")
        states = [each["State"] for each in await ask(first, "status", "connections")]
        assert "established" not in states
