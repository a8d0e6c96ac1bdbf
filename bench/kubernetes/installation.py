"""The Kubernetes benchmark: installation, pod starts, update, killed container, saturated node.

docs/benchmarks/method.md describes the method.
"""

from __future__ import annotations

import json
import re
import time
from contextlib import nullcontext
from typing import Final

import anyio
import msgspec

from bench.system import usage
from tests.lab.kubernetes import busy, settings, web
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.lab.kubernetes.traffic import flowing, tcp_mbps

ROUNDS: Final = 3
PODS: Final = 3
LOAD_ROUNDS: Final = 5
#: A runtime uses the first network list by name.
_FIRST_LIST: Final = "/etc/cni/net.d/05-reference.conflist"
_REFERENCE: Final = {
    "cniVersion": "1.0.0",
    "name": "reference",
    "plugins": [
        {
            "type": "bridge",
            "isDefaultGateway": True,
            "hairpinMode": True,
            "ipam": {"type": "host-local", "subnet": "10.88.0.0/16"},
        },
        {"type": "portmap", "capabilities": {"portMappings": True}},
    ],
}
_SANDBOX_S: Final = re.compile(r"(?m)^kubelet_run_podsandbox_duration_seconds_sum\S* (\S+)")


class Rounds(msgspec.Struct):
    """What a node of an encrypted cluster achieves under one load, in each round."""

    tcp_mbps: list[float] = []
    sandbox_ms: list[float] = []


class KubernetesResult(msgspec.Struct):
    """The measurements: of sandboxes by plugin, of kills and memory for each node."""

    apply_to_ready_s: float
    sandbox_ms: dict[str, list[float]]
    update_gap_ms: float
    update_lost_pings: int
    kill_gap_ms: list[float]
    pod_rss_mb: list[float]
    idle: Rounds
    saturated: Rounds


async def run() -> KubernetesResult:
    """Measure everything.

    Raises:
        WeftError: the cluster does not start on this machine, or a step failed.
    """
    async with Cluster(3) as cluster:
        # the controllers run once they have made this account
        await cluster.kubectl("wait", "--for=create", "serviceaccount/default")
        begun = time.monotonic()
        await cluster.install()
        ready_s = time.monotonic() - begun
        servers = await web.start(cluster)
        await cluster.rolled_out()
        print("  pod starts", flush=True)
        sandbox_ms = await _pod_starts(cluster, cluster.nodes[1])
        memory = [_memory_mb(node) for node in cluster.nodes]
        print("  update", flush=True)
        async with flowing(cluster, servers) as update:
            await cluster.kubectl("rollout", "restart", *DAEMON_SET)
            await cluster.rolled_out()
        print("  killed containers", flush=True)
        kills = []
        for node in cluster.nodes:
            async with flowing(cluster, servers) as silence:
                await cluster.kill_container(node, "weave")
            kills.append(silence.longest_s * 1e3)
    print("  a saturated node", flush=True)
    idle, saturated = await _idle_and_saturated()
    gap_ms = update.longest_s * 1e3
    return KubernetesResult(
        ready_s, sandbox_ms, gap_ms, update.lost, kills, memory, idle, saturated
    )


async def _idle_and_saturated() -> tuple[Rounds, Rounds]:
    """Measure a node without and with a pod that uses all CPUs, in turns."""
    idle, saturated = Rounds(), Rounds()
    async with Cluster(2, pod_cgroups=True) as cluster:
        sender, node = cluster.nodes
        await cluster.set_password()
        await cluster.install()
        servers = await web.start(cluster)
        await cluster.rolled_out()
        for rounds in (idle, saturated) * LOAD_ROUNDS:
            async with busy.saturated(cluster, node) if rounds is saturated else nullcontext():
                rounds.tcp_mbps.append(await tcp_mbps(servers, sender, node))
                before_s = await _sandboxes_s(cluster, node)
                await busy.start_pod(cluster, "start", node, "100m")
                rounds.sandbox_ms.append((await _sandboxes_s(cluster, node) - before_s) * 1e3)
            await cluster.kubectl("delete", "pod/start")
    return idle, saturated


def _memory_mb(node: KubeNode) -> float:
    host = node.host
    parents = [*host.pids("kube-node"), *host.pids("kube-spare")]
    return usage.joint_rss_mb(pid for parent in parents for pid in usage.tree(parent))


async def _pod_starts(cluster: Cluster, node: KubeNode) -> dict[str, list[float]]:
    """Start pods one by one, with both plugins in turns; return the times of their sandboxes."""
    await node.host.run("cp", "/usr/lib/cni/bridge", "/usr/lib/cni/host-local", "/opt/cni/bin")
    place = json.dumps({"spec": {"nodeName": node.name, "terminationGracePeriodSeconds": 1}})
    options = (f"--image={settings.PAUSE_IMAGE}", f"--overrides={place}", "--labels=app=start")
    found: dict[str, list[float]] = {"bridge": [], "weft": []}
    for plugin in [*found] * ROUNDS:
        if plugin == "bridge":
            await node.host.run("tee", _FIRST_LIST, stdin=json.dumps(_REFERENCE).encode())
        else:
            await node.host.run("rm", _FIRST_LIST)
        await anyio.sleep(0.5)  # containerd reads the directory again
        for number in range(PODS):
            before_s = await _sandboxes_s(cluster, node)
            await cluster.kubectl("run", f"start{number}", *options)
            await anyio.sleep(0.5)  # a kubectl that starts would take a core from the sandbox
            await cluster.kubectl("wait", "--for=condition=Ready", f"pod/start{number}")
            found[plugin].append((await _sandboxes_s(cluster, node) - before_s) * 1e3)
        await cluster.kubectl("delete", "pods", "--selector=app=start")
    return found


async def _sandboxes_s(cluster: Cluster, node: KubeNode) -> float:
    """Return the time that a kubelet has waited for all its sandboxes."""
    metrics = await cluster.kubectl("get", "--raw", f"/api/v1/nodes/{node.name}/proxy/metrics")
    return sum(map(float, _SANDBOX_S.findall(metrics)))
