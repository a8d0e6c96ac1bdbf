"""The cost of network policy in a cluster with 1,000 policies and 5,000 pods.

Two hosts are nodes of the cluster, whose API server is a thread of this process. One pod sends to
another on the other host. The receiving host has fifty pods under policies, each under ten of them;
the other pods exist only in the API. A twin cluster without policies is measured in turns with it.
"""

from __future__ import annotations

import json
import random
import statistics
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final

import anyio
import httpx
import msgspec

from bench.environment import ROOT
from bench.system import load, usage
from tests.cluster.server import NAMESPACES, PODS, POLICIES
from tests.netns.kube import Cluster
from tests.netns.support import http_get, until
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.packet_filter.nft_events import NftEvents
from weftnet.policy.knowledge.snapshot import FILE

BUILD: Final = ROOT / "build" / "bench"
POLICY_COUNT: Final = 1000
POD_COUNT: Final = 5000
SPACES: Final = 100
#: Pods on the receiving host.
LOCAL: Final = 50
ROUNDS: Final = 9
SECONDS: Final = 4
CHANGES: Final = 30
_PORT: Final = "5298"
_TURNS: Final = 10
_TURN_S: Final = "0.1"
_SETTLE_S: Final = 1.5
_PATIENCE_S: Final = 120.0

NONE: Final = "none"
ALL: Final = "all"


class PolicyResult(msgspec.Struct):
    """The measurements; those of rounds by NONE and ALL."""

    tcp1_gbps: dict[str, list[float]]
    connections_per_s: dict[str, list[float]]
    change_ms: list[float]
    full_s: float
    rss_mb: float


async def run() -> PolicyResult:
    """Measure everything.

    Raises:
        WeftError: the benchmark cannot run on this machine, or a node failed.
    """
    tool = load.build_tool("tcp_connect", BUILD)
    async with _bench(tool) as twin, _bench(tool) as bench:
        return await bench.measure([await twin.build(NONE), await bench.build(ALL)])


@asynccontextmanager
async def _bench(tool: Path) -> AsyncIterator[_Bench]:
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as scratch:
        async with Lab(2) as lab:
            with Cluster(lab, Path(scratch)) as cluster:
                yield _Bench(cluster, lab, tool)


class _Bench:
    def __init__(self, cluster: Cluster, lab: Lab, tool: Path) -> None:
        self._cluster = cluster
        self._lab = lab
        self._tool = tool
        self._pods = cluster.api.collections[PODS]
        self._policies = cluster.api.collections[POLICIES]

    async def build(self, variant: str) -> load.Pair:
        """Build the cluster with ALL or NONE of the policies; return the two pods that talk."""
        sender, receiver = self._lab.hosts
        for host in (sender, receiver):
            self._cluster.join(host)
            self._cluster.start(host)
        self._fill()
        for host in (sender, receiver):
            await self._cluster.serving(host)
            await host.wait_established(1)
        client = self._attach(sender, 0)
        server, *_ = [self._attach(receiver, number) for number in range(1, LOCAL + 1)]
        await self._apply(_policies() if variant == ALL else ())
        return load.Pair(variant, client, server)

    async def measure(self, pairs: list[load.Pair]) -> PolicyResult:
        """Measure the traffic of both pairs, and then this cluster's receiving node."""
        result = PolicyResult({NONE: [], ALL: []}, {NONE: [], ALL: []}, [], 0.0, 0.0)
        for _ in range(ROUNDS):
            gbps = await load.tcp_in_turns(pairs, streams=1, seconds=SECONDS)
            for variant, each in gbps.items():
                result.tcp1_gbps[variant].append(each)
            for variant, each in (await self._connections(pairs)).items():
                result.connections_per_s[variant].append(each)
        receiver = self._lab.hosts[1]
        result.change_ms = await self._changes(receiver)
        result.full_s = await self._start_again(receiver)
        (control,) = receiver.pids("control")
        result.rss_mb = usage.rss_mb(control)
        return result

    def _fill(self) -> None:
        for number in range(SPACES):
            labels = {"team": f"t{number % 10}"}
            self._cluster.api.collections[NAMESPACES].put(
                {"metadata": {"name": f"space-{number}", "labels": labels}}
            )
        for number in range(POD_COUNT):
            self._pods.put(_pod(number))

    def _attach(self, host: Host, number: int) -> Guest:
        """Attach one of the pods of the API to a host."""
        meta = _pod(number)["metadata"]
        guest = self._lab.new_guest(host, f"pod{number}")
        args = f"K8S_POD_NAMESPACE={meta['namespace']};K8S_POD_NAME={meta['name']}"
        sandbox = _Sandbox(guest)
        args = f"IgnoreUnknown=1;{args};K8S_POD_UID={meta['uid']}"
        found = self._cluster.call(host, "ADD", sandbox, args=args).result
        guest.ipv4 = found["ips"][0]["address"].partition("/")[0]
        return guest

    async def _apply(self, policies: Sequence[dict[str, Any]]) -> None:
        """Add policies, and wait until both nodes have finished their work on them."""
        for policy in policies:
            self._policies.put(policy)
        for host in self._lab.hosts:
            await self._in_force(host, len(policies))
        await anyio.sleep(_SETTLE_S)

    async def _in_force(self, host: Host, count: int) -> float:
        async def done() -> bool:
            try:
                return len(json.loads(await http_get(host, "/policy"))) == count
            except httpx.TransportError:  # it starts, or has much to do
                return False

        return await until(done, f"{count} policies are in force", _PATIENCE_S)

    async def _connections(self, pairs: list[load.Pair]) -> dict[str, float]:
        """Return each variant's new connections per second, from short turns as for TCP."""
        found: dict[str, list[float]] = {pair.variant: [] for pair in pairs}
        with ExitStack() as receivers:
            for pair in pairs:
                await self._listen(pair, receivers)
            for pair in (*pairs, *reversed(pairs)) * _TURNS:
                argv = (str(self._tool), "send", pair.server.ipv4, _PORT, _TURN_S)
                sent = await pair.client.run(*argv)
                found[pair.variant].append(json.loads(sent.stdout)["per_second"])
        return {variant: statistics.fmean(each) for variant, each in found.items()}

    async def _listen(self, pair: load.Pair, receivers: ExitStack) -> None:
        receiver = pair.server.spawn(str(self._tool), "recv", _PORT)
        receivers.callback(receiver.close)
        await until(lambda: "ready" in receiver.stderr(), "the receiver listens")

    async def _changes(self, host: Host) -> list[float]:
        """Return how long it takes from a changed label in the API to the kernel's sets, in ms."""
        rng, found = random.Random(1), []
        with host.call(NftEvents) as events:
            for _ in range(CHANGES):
                pod = _pod(rng.randrange(LOCAL + 1, POD_COUNT))
                key = f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"
                labels = self._pods.objects[key]["metadata"]["labels"]
                pod["metadata"]["labels"] = {
                    **labels,
                    "tier": "web" if labels["tier"] != "web" else "db",
                }
                begun = anyio.current_time()
                self._pods.put(pod)
                with anyio.fail_after(_PATIENCE_S):
                    while True:
                        changes, _ = await events.wait()
                        if any(each.table == "weave_npc" for each in changes):
                            break
                found.append((anyio.current_time() - begun) * 1e3)
                await anyio.sleep(0.1)
        return found

    async def _start_again(self, host: Host) -> float:
        """Start a node that knows nothing; return the seconds until the policies are applied."""
        await host.stop_weft()
        (host.run_path / FILE).unlink()
        await host.run("nft", "flush", "ruleset")
        begun = anyio.current_time()
        self._cluster.start(host)
        await self._in_force(host, POLICY_COUNT)
        return anyio.current_time() - begun


class _Sandbox:
    """A container of the lab as a runtime's sandbox."""

    def __init__(self, guest: Guest) -> None:
        self.container = guest.name
        self.netns = guest.namespace.net_path


def _pod(number: int) -> dict[str, Any]:
    name, space = f"pod-{number}", f"space-{number % SPACES}"
    labels = {"app": f"app-{number // SPACES % 10}", "tier": ("web", "db", "cache")[number % 3]}
    address = f"10.47.{number // 250}.{number % 250 + 1}"
    return {
        "metadata": {"name": name, "namespace": space, "uid": f"uid-{number}", "labels": labels},
        "spec": {"containers": [{"ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {"phase": "Running", "podIPs": [{"ip": address}]},
    }


def _policies() -> list[dict[str, Any]]:
    rng = random.Random(7)
    found = []
    for number in range(POLICY_COUNT):
        peers: list[dict[str, Any]] = [
            {"podSelector": {"matchLabels": {"app": f"app-{rng.randrange(10)}"}}},
            {
                "namespaceSelector": {"matchLabels": {"team": f"t{number % 10}"}},
                "podSelector": {"matchLabels": {"tier": "web"}},
            },
            {"ipBlock": {"cidr": "192.168.0.0/16", "except": [f"192.168.{number % 200}.0/24"]}},
        ]
        spec = {
            "podSelector": {},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [
                {"from": peers, "ports": [{"port": 8080}, {"port": "http"}]},
                # iperf3 and the tool for connections
                {"from": [{"namespaceSelector": {}}], "ports": [{"port": 5200, "endPort": 5300}]},
            ],
            "egress": [{"to": peers}, {"ports": [{"port": 1, "endPort": 65535}]}],
        }
        meta = {"name": f"policy-{number}", "namespace": f"space-{number % SPACES}"}
        found.append({"metadata": meta, "spec": spec})
    return found
