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

from bench.figures import Figures, Rounds, at_least, at_most
from bench.system import usage
from tests.lab.kubernetes import busy, settings, web
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.lab.kubernetes.traffic import flowing, tcp_mbps

ROUNDS: Final = 3
PODS: Final = 3
INSTALLATIONS: Final = 5
UPDATES: Final = 5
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


async def run() -> Figures:
    """Measure everything.

    Raises:
        WeftError: the cluster does not start on this machine, or a step failed.
    """
    figures = Figures()
    ready_s = [await _installation_s() for _ in range(INSTALLATIONS)]
    text = "from kubectl apply until three nodes are Ready, image present"
    figures.median("apply_to_ready_s", ready_s, text, at_most(12, aim=8), "0.00 s")
    async with Cluster(3) as cluster:
        await cluster.install()
        servers = await web.start(cluster)
        await cluster.rolled_out()
        print("  pod starts", flush=True)
        await _pod_starts(figures, cluster, cluster.nodes[1])
        memory = [_memory_mb(node) for node in cluster.nodes]
        text, target = "resident memory of a node's pod", at_most(140, aim=90)
        figures.put("pod_rss_mb", max(memory), text, target, "0 MB", rounds=memory)
        print("  update", flush=True)
        updates = []
        for _ in range(UPDATES):
            async with flowing(cluster, servers) as update:
                await cluster.kubectl("rollout", "restart", *DAEMON_SET)
                await cluster.rolled_out()
            updates.append(update)
        text = "longest silence of a pod while the DaemonSet is updated"
        gaps = [each.longest_s * 1e3 for each in updates]
        figures.median("update_gap_ms", gaps, text, at_most(100), "0 ms")
        text, lost = "pings that are lost meanwhile", sum(each.lost for each in updates)
        figures.put("update_lost_pings", lost, text, at_most(None, aim=0), "0")
        print("  killed containers", flush=True)
        kills = []
        for node in cluster.nodes:
            async with flowing(cluster, servers) as silence:
                await cluster.kill_container(node, "weave")
            kills.append(silence.longest_s * 1e3)
        text = "longest silence of a pod while a node's container is killed and comes back"
        figures.put("kill_gap_ms", max(kills), text, at_most(2000), "0 ms", rounds=kills)
    print("  a saturated node", flush=True)
    await _idle_and_saturated(figures)
    return figures


async def _installation_s() -> float:
    """Return the time from ``kubectl apply`` until the nodes of a new cluster are Ready."""
    async with Cluster(3) as cluster:
        # the controllers run once they have made this account
        await cluster.kubectl("wait", "--for=create", "serviceaccount/default")
        begun = time.monotonic()
        await cluster.install()
        return time.monotonic() - begun


async def _idle_and_saturated(figures: Figures) -> None:
    """Measure a node without and with a pod that uses all CPUs, in turns."""
    tcp: Rounds = {"idle": [], "saturated": []}
    start_ms: Rounds = {"idle": [], "saturated": []}
    async with Cluster(2, pod_cgroups=True) as cluster:
        sender, node = cluster.nodes
        await cluster.install()
        servers = await web.start(cluster)
        await cluster.rolled_out()
        for load in [*tcp] * LOAD_ROUNDS:
            async with busy.saturated(cluster, node) if load == "saturated" else nullcontext():
                tcp[load].append(await tcp_mbps(servers, sender, node))
                before_s = await _sandboxes_s(cluster, node)
                await busy.start_pod(cluster, "start", node, "100m")
                start_ms[load].append((await _sandboxes_s(cluster, node) - before_s) * 1e3)
            await cluster.kubectl("delete", "pod/start")
    figures.median("idle_tcp_mbps", tcp["idle"])
    figures.median("idle_pod_start_ms", start_ms["idle"])
    text = "encrypted TCP to a saturated node"
    figures.median("saturated_tcp_mbps", tcp["saturated"], text, form="0 Mbit/s")
    text = "the same ÷ to an idle node"
    figures.ratio("saturated_tcp_over_idle", tcp["saturated"], tcp["idle"], text, at_least(0.1))
    text = "the kubelet's time for a pod's sandbox on a saturated node"
    figures.median("saturated_pod_start_ms", start_ms["saturated"], text, form="0 ms")
    sides, text = (start_ms["saturated"], start_ms["idle"]), "the same ÷ on an idle node"
    figures.ratio("saturated_pod_start_over_idle", *sides, text, form="0.0")


def _memory_mb(node: KubeNode) -> float:
    host = node.host
    parents = [*host.pids("kube-node"), *host.pids("kube-spare")]
    return usage.joint_rss_mb(pid for parent in parents for pid in usage.tree(parent))


async def _pod_starts(figures: Figures, cluster: Cluster, node: KubeNode) -> None:
    """Start pods one by one, with both plugins in turns, and measure their sandboxes."""
    plugins = (f"/usr/lib/cni/{name}" for name in ("bridge", "host-local", "portmap"))
    await node.host.run("cp", *plugins, "/opt/cni/bin")
    place = json.dumps({"spec": {"nodeName": node.name, "terminationGracePeriodSeconds": 1}})
    options = (f"--image={settings.PAUSE_IMAGE}", f"--overrides={place}", "--labels=app=start")
    found: Rounds = {"bridge": [], "weft": []}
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
    text = "the kubelet's time for a pod's sandbox ÷ with the reference plugin bridge"
    target = at_most(1.5, aim=1.1)
    figures.ratio("pod_start_over_bridge", found["weft"], found["bridge"], text, target)
    figures.medians("pod_start_{}_ms", found)


async def _sandboxes_s(cluster: Cluster, node: KubeNode) -> float:
    """Return the time that a kubelet has waited for all its sandboxes."""
    metrics = await cluster.kubectl("get", "--raw", f"/api/v1/nodes/{node.name}/proxy/metrics")
    return sum(map(float, _SANDBOX_S.findall(metrics)))
