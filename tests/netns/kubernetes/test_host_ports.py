"""Tests of hostPorts, in a cluster with both families.

Ref: docs/protocol/cni.md#published-ports.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
from base64 import b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.server import NAMESPACES, POLICIES
from tests.cni.calls.runtime import REFERENCE, Pod, run_plugin
from tests.netns.kube import Cluster
from tests.netns.kubernetes.workloads import Workload
from tests.netns.support import netns
from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.cni.codes import CniCode
from weftnet.cni.install import MARKER, PORTMAP
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [
    *netns(),
    pytest.mark.skipif(not (REFERENCE / "portmap").exists(), reason="needs the plugin portmap"),
]

NODE6, CLIENT6 = "fd99::1", "fd99::2"
SERVICE = "10.96.0.1"
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM


def mapping(port: int, protocol: str = "tcp", host_ip: str = "") -> dict[str, Any]:
    """Return a port mapping as containerd spells it."""
    return {"HostPort": port, "ContainerPort": 80, "Protocol": protocol, "HostIP": host_ip}


def socket_in(where: Host | Pod, address: str, kind: int) -> socket.socket:
    def create() -> socket.socket:
        return socket.socket(Family.of(address).af, kind)

    if isinstance(where, Host):
        return where.call(create)
    with ThreadPoolExecutor(1, initializer=os.setns, initargs=(where.fd,)) as thread:
        return thread.submit(create).result()


def seen_as(
    client: Host | Pod, address: str, port: int, pod: Pod, kind: int = TCP, source: str = ""
) -> str:
    """Return the source with which a client reaches port 80 of a pod and gets a reply; else ""."""
    with socket_in(pod, address, kind) as server, socket_in(client, address, kind) as asking:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("", 80))
        server.settimeout(1)
        asking.settimeout(1)
        try:
            if kind == TCP:
                server.listen()
                asking.bind((source, 0))
                asking.connect((address, port))
                accepted, seen = server.accept()
                accepted.close()
            else:
                asking.bind(("", 5000))  # the same flow each time
                asking.connect((address, port))
                asking.send(b"query")
                seen = server.recvfrom(8)[1]
                server.sendto(b"reply", seen)
                asking.recv(8)
        except OSError:
            return ""
        return str(seen[0])


class Site:
    """A Node with its pods, and a client outside the cluster."""

    def __init__(self, cluster: Cluster, stack: ExitStack, root: Path) -> None:
        self.cluster, self._stack, self._root = cluster, stack, root
        self.node, self.client = cluster.lab.hosts

    async def start_node(self) -> None:
        self.cluster.start(self.node, IPALLOC_RANGE6="fd00:32::/56", HOST_ROOT=str(self._root))
        await self.cluster.serving(self.node)

    def pod(self, name: str) -> Workload:
        sandbox = self._stack.enter_context(closing(Pod(name)))
        return Workload(self.cluster, self.node, sandbox, f"default/{name}", {})

    def answers(self, pod: Workload, port: int, kind: int = TCP) -> Callable[[], bool]:
        """Return the condition that a pod serves the client, and sees the client's address."""
        to = self.node.address
        return lambda: seen_as(self.client, to, port, pod.sandbox, kind) == self.client.address

    def start_with_portmap(self, pod: Workload, runtime: dict[str, Any]) -> None:
        """Start a pod as libcni does with the list of release 0.6.0."""
        chained = {"cniVersion": "1.0.0", "name": "weave", "runtimeConfig": runtime}
        chained["prevResult"] = pod.call("ADD", cniVersion="1.0.0").result
        variables = self.cluster.variables("ADD", pod.sandbox)
        stdin, host = json.dumps(PORTMAP | chained).encode(), self.node.namespace.net_path
        assert run_plugin(REFERENCE / "portmap", stdin, variables, host).result
        listed = json.dumps({"plugins": [{"type": "weave-net", MARKER: True}, PORTMAP]})
        cached = self._root / f"var/lib/cni/results/weave-{pod.sandbox.container}-eth0"
        cached.parent.mkdir(parents=True, exist_ok=True)
        config = b64encode(listed.encode()).decode()
        cached.write_text(json.dumps({"config": config, "capabilityArgs": runtime}))

    async def rules(self) -> str:
        return (await self.node.run("nft", "list", "ruleset")).stdout


async def check_clients(site: Site, web: Workload) -> None:
    node, client, pod = site.node, site.client, web.sandbox
    assert site.answers(web, 443)()
    assert seen_as(client, NODE6, 443, pod) == CLIENT6
    assert seen_as(node, node.address, 443, pod) == node.address
    gateway = pod.routes()["default"]
    assert seen_as(node, "127.0.0.1", 443, pod) == gateway
    assert seen_as(pod, node.address, 443, pod) == gateway
    assert seen_as(pod, NODE6, 443, pod)
    assert "sctp dport 443" in await site.rules()


async def check_one_port_for_three_pods(site: Site) -> None:
    """Check what Kubernetes' conformance test of hostPorts does."""
    node, address = site.node, site.node.address
    wanted = [("tcp", "127.0.0.1", TCP), ("tcp", address, TCP), ("udp", address, UDP)]
    pods = [site.pod(f"same{number}") for number in range(len(wanted))]
    for pod, (protocol, host_ip, _) in zip(pods, wanted, strict=True):
        pod.start(runtimeConfig={"portMappings": [mapping(54323, protocol, host_ip)]})
    for pod, (_, host_ip, kind) in zip(pods, wanted, strict=True):
        assert seen_as(node, host_ip, 54323, pod.sandbox, kind)
    assert not seen_as(site.client, NODE6, 54323, pods[1].sandbox)
    pods.append(site.pod("loopback6"))
    pods[-1].start(runtimeConfig={"portMappings": [mapping(54323, "tcp", "::1")]})
    assert seen_as(node, "::1", 54323, pods[-1].sandbox, source=NODE6)
    assert not seen_as(node, "::1", 54323, pods[-1].sandbox)
    for pod in pods:
        pod.delete()


async def check_a_udp_flow_follows_its_port(site: Site) -> None:
    for name in ("dns1", "dns2"):
        pod = site.pod(name)
        assert not site.answers(pod, 53, UDP)()
        pod.start(runtimeConfig={"portMappings": [mapping(53, "udp")]})
        assert site.answers(pod, 53, UDP)()
        pod.delete()


async def check_a_udp_flow_that_begins_in_a_reload(site: Site) -> None:
    pod = site.pod("vpn")
    pod.start(runtimeConfig={"portMappings": [mapping(51820, "udp")]})
    tracking = "table ip other { chain in { type filter hook input priority 0; ct state new; }; }"
    (control,) = site.node.pids("control")
    os.kill(control, signal.SIGSTOP)
    try:
        await site.node.run("nft", f"delete table ip weave; {tracking}")
        assert not site.answers(pod, 51820, UDP)()
    finally:
        os.kill(control, signal.SIGCONT)
    await until(site.answers(pod, 51820, UDP), "the flow reaches the pod")
    await site.node.run("nft", "delete table ip other")
    pod.delete()


async def check_services_come_first(site: Site, web: Workload) -> None:
    node, backend = site.node, site.pod("backend")
    rule = f"PREROUTING -d {node.address} -p tcp --dport 443 -j DNAT --to {backend.start()}:80"
    await node.run("iptables", "-t", "nat", "-A", *rule.split())
    assert site.answers(backend, 443)()
    await node.run("iptables", "-t", "nat", "-D", *rule.split())

    def is_captured() -> bool:
        return bool(seen_as(node, SERVICE, 443, web.sandbox))

    node.ip("link add kube-ipvs0 type bridge", f"address add {SERVICE}/32 dev kube-ipvs0")
    await until(lambda: not is_captured(), "the Service's address is left to IPVS")
    await check_clients(site, web)
    node.ip("link del kube-ipvs0", f"address add {SERVICE}/32 dev eth0")
    await until(is_captured, "the host's own addresses have the port")


async def check_an_update(site: Site, web: Workload) -> None:
    """Check pods from before the update, a DEL while the node is down, and a firewall reload."""
    kept, deleted = site.pod("kept"), site.pod("deleted")
    runtime = {"portMappings": [mapping(8081)]}
    site.start_with_portmap(kept, {"portMappings": [mapping(8080)]})
    site.start_with_portmap(deleted, runtime)
    await site.cluster.kill(site.node)
    assert site.answers(web, 443)()
    assert site.answers(deleted, 8081)()
    deleted.call("DEL", runtimeConfig=runtime).assert_empty()
    assert "8081" not in (await site.node.run("iptables-save")).stdout
    assert site.answers(kept, 8080)()

    await site.start_node()
    await until(lambda: not kept.call("STATUS", statusGrace=0).status, "a start", timeout_s=90)
    await site.node.run("nft", "flush", "ruleset")
    await until(site.answers(web, 443), "the port is back")
    await until(site.answers(kept, 8080), "the port that portmap had published is back")
    assert set(re.findall(r"tcp \*:(808.) ", await site.rules())) == {"8080"}


async def test_host_ports(tmp_path: Path) -> None:
    async with Lab(2, containers=0) as lab:
        with Cluster(lab, tmp_path) as cluster, ExitStack() as stack:
            site = Site(cluster, stack, tmp_path)
            for host, address in ((site.node, NODE6), (site.client, CLIENT6)):
                await host.run("sysctl", "net.ipv6.conf.all.disable_ipv6=0")
                host.ip(f"address add {address}/64 dev eth0 nodad")
            await site.node.run("sysctl", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
            cluster.api.collections[NAMESPACES].put({"metadata": {"name": "default"}})
            cluster.join(site.node)
            await site.start_node()

            web = site.pod("web")
            invalid = web.call("ADD", runtimeConfig={"portMappings": [mapping(0)]})
            assert (invalid.code, web.sandbox.links()) == (CniCode.INVALID_CONFIG, {"lo"})
            web.start(runtimeConfig={"portMappings": [mapping(443), mapping(443, "sctp")]})
            await check_clients(site, web)
            await check_one_port_for_three_pods(site)
            await check_a_udp_flow_follows_its_port(site)
            await check_a_udp_flow_that_begins_in_a_reload(site)
            await check_services_come_first(site, web)
            await check_an_update(site, web)

            closed = {"podSelector": {}, "policyTypes": ["Ingress"]}
            meta = {"name": "closed", "namespace": "default"}
            cluster.api.collections[POLICIES].put({"metadata": meta, "spec": closed})
            await until(lambda: not site.answers(web, 443)(), "the policy closes the port")

            async def is_unpublished() -> bool:
                return "chain published" not in await site.rules()

            none_valid: dict[str, Any] = {"cni.dev/valid-attachments": []}
            web.call("GC", **none_valid).assert_empty()
            await until(is_unpublished, "GC removes the ports")
