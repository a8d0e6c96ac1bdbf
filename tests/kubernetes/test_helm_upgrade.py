"""Tests of ``helm upgrade`` from the image and chart of 0.6.0, and of the rollback, under traffic.

The file's name sorts early, so that these tests run before the shared cluster starts.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing

import pytest

from tests.helm import CHART, HELM, needs_helm
from tests.lab.kubernetes import programs, settings, web
from tests.lab.kubernetes.cluster import Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.lab.kubernetes.traffic import flowing, pod_namespace
from tests.netns.support import netns
from tests.releases import PREVIOUS, shipped
from tests.waiting import until
from weftnet.base.version import VERSION

pytestmark = [*netns(1200), needs_helm, pytest.mark.alone]

SYSTEM, PODS = "--namespace=kube-system", "--selector=name=weave-net"
FRIEND, STRANGER, LATE = "10.40.1.200", "10.40.1.201", "10.40.1.202"
#: As in an update within one release. A router that stops and starts loses hundreds of pings.
LOST_MAX = 10
POLICY = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}, {podSelector: {matchLabels: {run: friend}}}]
  egress:
  - to: [{podSelector: {matchLabels: {app: web}}}]
"""
#: Connects again and again. A refusal by a pod without a server has passed the filter, too.
DIALER = """
import errno, socket, sys, time
for _ in range(20000):
    with socket.socket() as client:
        client.settimeout(float(sys.argv[2]))
        code = client.connect_ex((sys.argv[1], 80))
    print("passed" if code in (0, errno.ECONNREFUSED) else "blocked", flush=True)
    time.sleep(0.05)
"""


async def helm(cluster: Cluster, *words: str) -> None:
    environment = {"KUBECONFIG": settings.KUBECONFIG, "HELM_CACHE_HOME": "/run/helm"}
    argv = (str(HELM), SYSTEM, *words, "--wait")
    await cluster.nodes[0].host.run(*argv, env=programs.environment() | environment, timeout_s=330)
    await cluster.until_ready()
    await cluster.rolled_out()


async def check_release(cluster: Cluster, version: str) -> None:
    for node in cluster.nodes:
        status = await node.host.weft_command("status")
        assert f"Version: {version} " in status
        assert "Encryption: enabled" in status
        assert "not-applied" not in status


async def start_pod(cluster: Cluster, name: str, node: KubeNode, address: str) -> None:
    place = json.dumps({"spec": {"nodeName": node.name}})
    words = (f"--image={settings.PAUSE_IMAGE}", f"--overrides={place}")
    await cluster.kubectl("run", name, *words, f"--annotations=weft/ips={address}")


@asynccontextmanager
async def enforced(cluster: Cluster, servers: web.Web) -> AsyncIterator[None]:
    """Check that every new connection gets the policy's verdict, within a node and between two."""
    home, cases = cluster.nodes[0], []
    for node in cluster.nodes:
        server = servers.addresses[node.name]
        cases += [(home, FRIEND, server, "passed"), (home, STRANGER, server, "blocked")]
        cases.append((node, server, STRANGER, "blocked"))
    with ExitStack() as running:
        dialers = {}
        for node, source, target, verdict in cases:
            enter = ("nsenter", f"--net={await pod_namespace(node, source)}")
            wait_s = "5" if verdict == "passed" else "0.05"
            process = node.host.spawn(*enter, sys.executable, "-c", DIALER, target, wait_s)
            dialers[source, target, verdict] = running.enter_context(closing(process))
        await until(lambda: all(each.stdout() for each in dialers.values()), "all have dialled")
        yield
        for case, process in dialers.items():
            assert process.returncode is None, process.describe()
            assert set(process.stdout().split()) == {case[-1]}, case


async def test_no_connection_breaks_and_no_denied_one_passes() -> None:
    image, chart = await shipped(PREVIOUS)
    async with Cluster(2, images=(programs.IMAGE, image)) as cluster:
        first, second = cluster.nodes

        async def has_event(words: str) -> None:
            async def is_sent() -> bool:
                return words in await cluster.kubectl("events")

            await until(is_sent, f"an Event: {words}", timeout_s=150, poll_s=1)

        password = f"--set-string=encryption.password={os.urandom(16).hex()}"
        await helm(cluster, "install", "weftnet", str(chart), password)
        await cluster.apply(POLICY)
        await start_pod(cluster, "friend", first, FRIEND)
        await start_pod(cluster, "stranger", first, STRANGER)
        servers = await web.start(cluster)
        await cluster.kubectl("wait", "--for=condition=Ready", "--timeout=55s", "pods", "--all")

        async with enforced(cluster, servers), flowing(cluster, servers) as silence:
            # Leave the password out. Its Secret must stay, even if it is not marked to be kept.
            unmarked = ("secret/weave-passwd", "helm.sh/resource-policy-")
            await cluster.kubectl("annotate", SYSTEM, *unmarked)
            own = "--set=encryption.existingSecret=weave-passwd"
            await helm(cluster, "upgrade", "weftnet", str(CHART), own)
            await check_release(cluster, VERSION)
            await start_pod(cluster, "rival", second, FRIEND)
            await cluster.kubectl("delete", SYSTEM, "secret/weave-passwd")
            changed = ("configmap", "weave-net-settings", "--from-literal=CONN_LIMIT=99")
            await cluster.kubectl("create", SYSTEM, *changed)
            await cluster.kubectl("annotate", SYSTEM, "pods", PODS, "refresh=volumes")
            for words in ("AddressRefused", "password is gone", "started: CONN_LIMIT"):
                await has_event(words)
        print(silence)
        assert silence.lost < LOST_MAX
        assert "podIP" not in (await cluster.get("pod/rival"))["status"]

        async with enforced(cluster, servers), flowing(cluster, servers) as silence:
            await helm(cluster, "rollback", "weftnet")
            await check_release(cluster, "0.6.0")
        print(silence)
        assert silence.lost < LOST_MAX
        await start_pod(cluster, "late", second, LATE)
        await cluster.kubectl("wait", "--for=condition=Ready", "--timeout=55s", "pod/late")
