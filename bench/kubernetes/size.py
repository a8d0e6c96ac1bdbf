"""A benchmark of one node in a cluster of 5,000 Nodes and 150,000 pods, and in an empty cluster.

docs/benchmarks/method.md describes the method.
"""

from __future__ import annotations

import json
import re
import socket
import statistics
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Final

import anyio
import httpx

from bench.figures import Figures, at_most
from bench.kubernetes import control_plane
from bench.kubernetes.objects import PODS_PER_NODE, Objects
from bench.mesh.prepared import PreparedMesh
from bench.system import usage
from tests.lab.kubernetes import programs
from tests.lab.kubernetes.settings import API_PORT
from tests.netns.kube import Kubelets
from tests.netns.support import http_get
from tests.waiting import until
from weftnet.base.errors import WeftError
from weftnet.base.names import PeerName
from weftnet.cni.install import CONFLIST
from weftnet.host.firewall.ruleset import POLICY_TABLE
from weftnet.kube_api.nodes import CONTACTS
from weftnet.lab.lab import Lab
from weftnet.lab.process import Process

NODES: Final = 5000
FLOWS: Final = 100_000
ROUNDS: Final = 5
ROUND_S: Final = 30.0
ADDS: Final = 15
#: From a pod's binding to the runtime's call; a kubelet takes at least this long.
_KUBELET_S: Final = 0.3
_SETTLE_S: Final = 20.0
_PATIENCE_S: Final = 180.0
_RULES: Final = """
add table ip bench
add chain ip bench in {{ type filter hook input priority 0; }}
add rule ip bench in ip daddr {address} tcp sport {port} counter
add rule ip bench in ip daddr 127.0.1.0/24 ct state new drop
"""


class _RealClusterNode:
    """The real node of a cluster, with the pods that its kubelet would start."""

    def __init__(self, lab: Lab, directory: Path, nodes: int) -> None:
        self._lab, self._directory, self.host = lab, directory, lab.hosts[0]
        name = PeerName.parse(self.host.peer_name)
        self._mesh = PreparedMesh(nodes, name, self.host.address, is_thin=nodes > 1)
        self._objects = Objects(self._mesh, self.host.name)
        self._kubelets = Kubelets(directory)
        self._others: Process | None = None

    async def prepare(self) -> None:
        """Start the control plane, and bind the node's pods."""
        host, mesh, objects = self.host, self._mesh, self._objects
        self._kubelets.environ = await control_plane.start(host, self._directory, objects.all())
        own = [objects.pod(each, is_running=False) for each in range(PODS_PER_NODE)]
        host.call(lambda: control_plane.write(own if objects.nodes > 1 else own[:1]))
        for each in mesh.neighbours(0):
            host.ip(f"addr add {mesh.addresses[each]}/32 dev lo")
        await host.run("nft", _RULES.format(address=host.address, port=API_PORT))

    async def start(self) -> None:
        """Start the node and its peers; return when its first pod has a network."""
        host, nodes = self.host, self._objects.nodes
        password = host.write_password("a benchmark's password")
        # the contacts that the node would choose among the Nodes accept no connection
        peers = [self._mesh.addresses[each] for each in self._mesh.neighbours(0)[:CONTACTS]]
        self._kubelets.start(host, "--password-file", password, *peers)

        async def responds() -> bool:
            try:
                return bool(await http_get(host, "/status"))
            except httpx.HTTPError:
                return False

        await until(responds, "the node runs", timeout_s=_PATIENCE_S, poll_s=0.5)
        if nodes > 1:
            words = (host.peer_name, host.address, str(nodes), password)
            self._others = host.spawn(sys.executable, "-m", "bench.kubernetes.others", *words)
        network = host.run_path / "net.d" / CONFLIST
        await until(network.exists, "the node serves pods", timeout_s=_PATIENCE_S)
        self.add(0)

    def add(self, number: int, *, delete: bool = False) -> float:
        """Attach a pod; return the milliseconds of the call."""
        pod, guest = self._objects.attached(number), self._lab.new_guest(self.host, f"p{number}")
        sandbox = SimpleNamespace(container=guest.name, netns=guest.namespace.net_path)
        namespace, _, name = pod.pod.partition("/")
        args = f"K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name};K8S_POD_UID={pod.uid}"
        args = f"IgnoreUnknown=1;{args}"
        begun = anyio.current_time()
        if not self._kubelets.call(self.host, "ADD", sandbox, args=args).result["ips"]:
            raise WeftError("a pod has got no address")
        took_ms = (anyio.current_time() - begun) * 1e3
        if delete:
            self._kubelets.call(self.host, "DEL", sandbox, args=args).assert_empty()
        return took_ms

    async def run_pod(self, turn: int) -> float:
        """Bind, attach and delete a pod of a further namespace; return the time of its ADD."""
        number = 2 * self._objects.pods + PODS_PER_NODE + turn
        key, value = self._objects.pod(number, is_running=False, node=0)
        self.host.call(lambda: control_plane.write([(key, value)]))
        await anyio.sleep(_KUBELET_S)
        took_ms = self.add(number, delete=True)
        self.host.call(lambda: control_plane.write([(key, "")]))
        await anyio.sleep(1)
        return took_ms

    async def received_mb(self) -> float:
        """Return what the API server has sent to the node, with the headers of TLS, TCP and IP."""
        listing = await self.host.run("nft", "list table ip bench")
        return int(re.findall(r"bytes (\d+)", listing.stdout)[0]) / 1e6

    def track_flows(self) -> None:
        """Fill the host's conntrack table."""
        self.host.sysctl({"net/netfilter/nf_conntrack_udp_timeout": 3600})
        with self.host.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as sender:
            for each in range(FLOWS):
                sender.sendto(b"", (f"127.0.1.{1 + each // 50_000}", 10_000 + each % 50_000))

    async def check(self) -> None:
        """Raise WeftError unless the node has had all the work that the figures stand for."""
        host, objects = self.host, self._objects
        if self._others is not None and self._others.returncode is not None:
            raise WeftError(self._others.describe())
        status, policies = await host.weft_status(), json.loads(await http_get(host, "/policy"))
        rules = (await host.run("nft", f"list table inet {POLICY_TABLE}")).stdout
        flows = await host.run("sysctl", "-n", "net.netfilter.nf_conntrack_count")
        allowed = len(set(re.findall(r"10\.4\d\.\d+\.\d+", rules)))
        if (
            f"Peers: {objects.nodes} " not in status
            or len(policies) != 2 * objects.namespaces
            or allowed < 0.9 * PODS_PER_NODE * objects.pods / objects.namespaces
            or int(flows.stdout) < FLOWS
            or not re.search(r"dport 9443 ip saddr @b-", rules)
        ):
            found = (
                f"{len(policies)} policies, {allowed} peers in sets, {flows.stdout.strip()} flows"
            )
            raise WeftError(f"the node lacks a part of the cluster: {found}\n{status}")


@asynccontextmanager
async def _node(nodes: int) -> AsyncIterator[_RealClusterNode]:
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as scratch:
        async with Lab(1, containers=0) as lab:
            node = _RealClusterNode(lab, Path(scratch), nodes)
            await node.prepare()
            yield node


async def _cpu_percent(pid: int, seconds: float) -> float:
    before = usage.usage([pid])
    await anyio.sleep(seconds)
    return (usage.usage([pid]) - before).cpu_ns / 1e7 / seconds


async def run(nodes: int = NODES) -> Figures:
    """Measure everything.

    Raises:
        WeftError: the benchmark cannot run on this machine, or a program failed.
    """
    programs.check()
    async with _node(1) as empty, _node(nodes) as large:
        await empty.start()
        begun = anyio.current_time()
        await large.start()
        start_s = anyio.current_time() - begun
        for number in range(1, PODS_PER_NODE):
            large.add(number)
        start_mb = await large.received_mb()
        await anyio.sleep(_SETTLE_S)
        (control,) = large.host.pids("control")
        cpu_percent = [await _cpu_percent(control, ROUND_S) for _ in range(ROUNDS)]
        large.track_flows()
        flows_cpu_percent = await _cpu_percent(control, 2 * ROUND_S)
        add_ms, empty_add_ms = [], []
        for turn in range(ADDS):
            add_ms.append(await large.run_pod(turn))
            empty_add_ms.append(await empty.run_pod(turn))
        rss_mb = usage.rss_peak_mb(control)
        await large.check()
    figures = Figures()
    text = "peak memory of control among 5,000 Nodes and 150,000 pods"
    figures.put("cluster_5000_rss_mb", rss_mb, text, at_most(250), "0 MB")
    text = "CPU of control there, at 100 pod changes a second, of one core"
    mean = statistics.mean(cpu_percent)
    figures.put("cluster_5000_cpu_percent", mean, text, at_most(5), "0.0 %", rounds=cpu_percent)
    text = f"the same with {FLOWS:,} conntrack entries"
    figures.put("cluster_5000_flows_cpu_percent", flows_cpu_percent, text, form="0.0 %")
    text = f"read from the API until the node has attached its {PODS_PER_NODE} pods"
    figures.put("cluster_5000_start_mb", start_mb, text, at_most(50), "0 MB")
    text = "from the node's first start to its first pod"
    figures.put("cluster_5000_start_s", start_s, text, form="0 s")
    text = f"CNI ADD under policy there, with {FLOWS:,} conntrack entries"
    figures.median("add_5000_ms", add_ms, text, form="0 ms")
    text = "that CNI ADD ÷ one in an empty cluster"
    figures.ratio("add_5000_over_empty", add_ms, empty_add_ms, text, at_most(2))
    return figures
