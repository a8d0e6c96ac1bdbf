"""Helper that makes the first two hosts a dual-stack Kubernetes cluster.

The cluster attaches pods by CNI, and has port security and network policy.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path

from tests.cluster.server import NAMESPACES, PODS
from tests.netns.flow_cache.network import HOSTS, PLANS, FlowLab
from tests.netns.kube import Cluster
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.plan import RANGE6


@dataclass(frozen=True)
class _Sandbox:
    container: str
    netns: str


@asynccontextmanager
async def clustered(directory: Path, *options: str) -> AsyncIterator[FlowLab]:
    """Run a network by ``weft kube-node``; its API server keeps its files in ``directory``."""
    async with Lab(2, containers=0) as lab:
        with Cluster(lab, directory) as cluster:
            cluster.api.collections[NAMESPACES].put({"metadata": {"name": "default"}})
            for host in lab.hosts:
                cluster.join(host)
                cluster.start(
                    host,
                    *options,
                    POLICY_END_CONNECTIONS="1",
                    IPALLOC_RANGE6=RANGE6,
                    WEFT_NO_PASSWORD="1",
                )
            for host in lab.hosts:
                await cluster.serving(host)
                await host.wait_established(1)
            hosts = {host.name: host for host in lab.hosts}
            pods = {
                name: _start_pod(cluster, hosts[host], name)
                for name, host in HOSTS.items()
                if host in hosts
            }
            plans = [plan for plan in PLANS if {plan.client, plan.server} <= pods.keys()]
            with closing(FlowLab(lab, pods, plans, cluster.api)) as network:
                yield network


def _start_pod(cluster: Cluster, host: Host, name: str) -> Container:
    meta = {"name": name, "namespace": "default", "uid": name, "labels": {"app": name}}
    shape = {"metadata": meta, "spec": {"nodeName": host.name}}
    pods = cluster.api.collections[PODS]
    pods.put(shape | {"status": {"phase": "Pending"}})
    space = cluster.lab.new_node(name).namespace
    args = f"IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME={name};K8S_POD_UID={name}"
    result = cluster.call(host, "ADD", _Sandbox(name, space.net_path), args=args).result
    ipv4, ipv6 = (each["address"].partition("/")[0] for each in result["ips"])
    pods.put(shape | {"status": {"phase": "Running", "podIPs": [{"ip": ipv4}, {"ip": ipv6}]}})
    port = next(each["name"] for each in result["interfaces"] if each["name"].startswith("veth"))
    mac = next(each["mac"] for each in result["interfaces"] if each.get("sandbox"))
    return Container(
        cluster.lab.namespaces, space, host=host, port=port, mac=mac, ipv4=ipv4, ipv6=ipv6
    )
