"""Tests that migrate from flannel and Calico to Weftnet, and on to the plugin ``bridge``.

They use the manual's commands. They run before the tests that share a cluster, so that only one
cluster runs at a time.
"""

from __future__ import annotations

import json
import re
import sys
from contextlib import ExitStack

import pytest

from tests.docs.pages import Page
from tests.kubernetes import other_networks
from tests.kubernetes.checks import all_answer
from tests.lab.kubernetes import programs, settings, web
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.lab.kubernetes.node import KubeNode
from tests.netns.support import netns
from tests.tree import ROOT
from tests.waiting import until
from weftnet.base.ip import Family

pytestmark = [*netns(1200), pytest.mark.daily]

MIGRATION = Page("migrate/kubernetes.md", "From flannel or Calico")
UNINSTALL = Page("operate/remove-node.md", "Uninstall from a cluster")
MANIFEST = f"--filename={programs.MANIFEST.with_name('uninstall.yaml')}"
SYSTEM = "--namespace=kube-system"
LISTEN = "import signal, socket; mesh = socket.create_server(('', 6783)); signal.pause()"
NETWORK_STATE = """
ip -brief address; ip route; iptables-save; nft list tables; nft list chains
ipset list -name; ip xfrm state
find /etc/cni/net.d /etc/systemd/network /etc/NetworkManager/conf.d -mindepth 1
"""


async def shell(node: KubeNode, script: str) -> str:
    environment = programs.environment() | {"KUBECONFIG": settings.KUBECONFIG}
    done = await node.host.run("sh", "-ec", f"cd {ROOT}; {script}", env=environment, timeout_s=330)
    return done.stdout


async def follow(node: KubeNode, *blocks: list[str]) -> None:
    script = "\n".join(line for block in blocks for line in block)
    await shell(
        node, script.replace("=RANGE", f"={settings.PODS[Family.IPV4]}").replace("OLD", "/run/old")
    )


async def traces(node: KubeNode, pattern: str) -> list[str]:
    """Return the devices, routes, rules and files of a host that match."""
    return re.findall(rf"(?im)^.*(?:{pattern}).*$", await shell(node, NETWORK_STATE))


async def publish_port(cluster: Cluster, node: KubeNode, rule: str) -> None:
    """Start a pod with a host port, and wait for a rule that matches ``rule``."""
    ports = [{"containerPort": 80, "hostPort": 8080}]
    container = {"name": "pause", "image": settings.PAUSE_IMAGE, "ports": ports}
    spec = {"nodeName": node.name, "terminationGracePeriodSeconds": 2, "containers": [container]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "port-"}, "spec": spec}
    await cluster.kubectl("create", "--filename=-", stdin=json.dumps(pod))

    async def published() -> bool:
        return bool(await traces(node, rule))

    await until(published, "the host port is forwarded", timeout_s=120, poll_s=0.5)


async def new_pods_answer(cluster: Cluster) -> None:
    """Wait until each node has a running web server again, which all others reach."""

    async def running() -> bool:
        pods = (await cluster.get("pods"))["items"]
        states = [
            (pod["status"]["phase"], pod["metadata"].get("deletionTimestamp")) for pod in pods
        ]
        return states == [("Running", None)] * len(cluster.nodes)

    await until(running, "the old pods have ended, and the new ones run", timeout_s=240, poll_s=1)
    await all_answer(cluster, await web.start(cluster))


async def come_from_flannel_and_calico(cluster: Cluster) -> None:
    flannel, calico = cluster.nodes
    for node in cluster.nodes:
        await shell(node, "mkdir -p /etc/systemd/network /etc/NetworkManager/conf.d")
    await shell(flannel, other_networks.FLANNEL)
    await shell(calico, other_networks.CALICO)
    await other_networks.serve_by_bridge(flannel, 1, "flannel", "cni0", host_ports=True)
    await other_networks.serve_by_bridge(calico, 2, "calico", "cali0123456789a")
    flannel.write("/run/old", other_networks.MANIFEST)
    await cluster.apply(other_networks.MANIFEST)
    await cluster.until_ready()
    await web.start(cluster)
    await publish_port(cluster, flannel, "CNI-DN-")

    delete_old_network, clean_flannel, clean_calico, install = MIGRATION.blocks()
    await follow(flannel, delete_old_network)
    down = json.dumps({"status": other_networks.CALICO_IS_DOWN})
    await cluster.kubectl("patch", "node", calico.name, "--subresource=status", f"--patch={down}")
    await follow(flannel, clean_flannel)
    await follow(calico, clean_calico)
    for node in cluster.nodes:
        assert not await traces(node, r"flannel|cni0|cali|CNI-DN-|^(blackhole )?10\.32\.")
        assert await traces(node, "KUBE-SERVICES")
    await follow(flannel, install)
    await new_pods_answer(cluster)


async def check_status_is_called(cluster: Cluster) -> None:
    for node in cluster.nodes:
        served = node.host.run_path / "weave" / "cni.sock.served"
        await until(served.exists, "containerd calls STATUS")


async def check_uninstall_is_refused(cluster: Cluster, reason: str) -> None:
    async def refused() -> bool:
        pods = (await cluster.get("pods", SYSTEM, "--selector=name=weave-net-uninstall"))["items"]
        return [reason in json.dumps(pod["status"]) for pod in pods] == [True] * len(cluster.nodes)

    await cluster.kubectl("apply", MANIFEST)
    await until(refused, "the uninstall is refused", timeout_s=120, poll_s=1)
    await cluster.kubectl("delete", MANIFEST, "--cascade=foreground")
    for node in cluster.nodes:
        assert await traces(node, "10-weave.conflist")
        assert await traces(node, "70-weft")


async def check_refusals(cluster: Cluster) -> None:
    done = await cluster.ask("exec", *DAEMON_SET, "--", "weft", "reset", "--kubernetes", "--force")
    assert (done.returncode, "uninstall.yaml" in done.stderr) == (1, True)
    await check_uninstall_is_refused(cluster, "still has the pod weave-net-")


async def check_another_router_is_spared(cluster: Cluster) -> None:
    with ExitStack() as routers:
        for node in cluster.nodes:
            routers.callback(node.host.spawn(sys.executable, "-c", LISTEN).close)
        await check_uninstall_is_refused(cluster, "holds TCP port 6783")


async def uninstall(cluster: Cluster) -> None:
    first, second = cluster.nodes
    await shell(first, "mkdir -p /var/lib/weave/set-aside-1/cni; chown 990 /opt/cni/bin")
    delete_network, *clean_hosts = UNINSTALL.blocks()
    await follow(first, delete_network)
    await check_another_router_is_spared(cluster)
    await follow(first, *clean_hosts)
    for node, own in ((first, {"portmap"}), (second, set())):
        assert not await traces(node, r"weave|weft|vethwe|vxlan|CNI-DN-|10\.32\.0\.0/12 dev")
        assert not await shell(node, "find /var/lib/weave /run/weave -mindepth 1")
        plugins = set((await shell(node, "ls -A /opt/cni/bin")).split())
        assert plugins == {"bridge", "host-local", "loopback"} | own
    assert "NetworkUnavailable" not in await cluster.kubectl("get", "nodes", "--output=yaml")
    left = await cluster.kubectl("get", "configmaps,daemonsets", SYSTEM, "--output=name")
    assert re.findall(r"weave.*", left) == ["weave-net-settings"]


async def test_to_weftnet_and_on_to_another_network() -> None:
    async with Cluster(2) as cluster:
        first, second = cluster.nodes
        await come_from_flannel_and_calico(cluster)
        await check_status_is_called(cluster)
        await check_refusals(cluster)
        await publish_port(cluster, second, "chain published")
        await uninstall(cluster)
        for node, number, other, its in ((first, 1, second, 2), (second, 2, first, 1)):
            await other_networks.serve_by_bridge(node, number, "next", "cni0")
            node.host.ip(f"route add 10.32.{its}.0/24 via {other.host.address}")
        await new_pods_answer(cluster)
