"""A benchmark of the cost of network policy in a cluster with 1,000 policies and 5,000 pods.

Two lab hosts are nodes of the cluster, whose API server is a thread of this process. A pod on one
host sends to a pod on the other. The receiving host has fifty real pods, and ten policies select
each of them. The remaining pods exist only in the API. For comparison, the measurements alternate
with those of a second cluster that has no policies.
"""

from __future__ import annotations

import json
import random
import socket
import statistics
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final

import anyio

from bench.environment import BUILD
from bench.figures import Figures, Rounds, at_least, at_most
from bench.policy.cluster import (
    LOCAL,
    POLICY_COUNT,
    SPACES,
    attach,
    enforced,
    fill,
    pod,
    policies,
    relabel,
    tables_changed,
)
from bench.system import load, usage
from tests.cluster.server import POLICIES
from tests.netns.kube import Cluster
from tests.waiting import until
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.packet_filter.nft_events import NftEvents
from weftnet.policy.knowledge.snapshot import FILE

POD_COUNT: Final = 5000
ROUNDS: Final = 9
SECONDS: Final = 4
CHANGES: Final = 30
STARTS: Final = 100
#: Less than TCP waits before it repeats a SYN.
_SYN_S: Final = 0.9
_PORT: Final = "5298"
_TURNS: Final = 10
_TURN_S: Final = "0.1"
_SETTLE_S: Final = 1.5

NONE: Final = "none"
ALL: Final = "all"


async def run(rounds: int = ROUNDS) -> Figures:
    """Measure everything.

    Raises:
        WeftError: the benchmark cannot run on this machine, or a node failed.
    """
    tool = load.build_tool("tcp_connect", BUILD)
    async with _bench(tool) as baseline, _bench(tool) as bench:
        return await bench.measure([await baseline.build(NONE), await bench.build(ALL)], rounds)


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
        self._policies = cluster.api.collections[POLICIES]

    async def build(self, variant: str) -> load.Pair:
        """Build the cluster with ALL or NONE of the policies; return the two pods that talk."""
        sender, receiver = self._lab.hosts
        for host in (sender, receiver):
            self._cluster.join(host)
            self._cluster.start(host, WEFT_NO_PASSWORD="1")
        fill(self._cluster, POD_COUNT)
        for host in (sender, receiver):
            await self._cluster.serving(host)
            await host.wait_established(1)
        client = attach(self._cluster, self._lab, sender, pod(0))
        server, *_ = [
            attach(self._cluster, self._lab, receiver, pod(number))
            for number in range(1, LOCAL + 1)
        ]
        await self._apply(policies() if variant == ALL else ())
        return load.Pair(variant, client, server)

    async def measure(self, pairs: list[load.Pair], rounds: int) -> Figures:
        """Measure the traffic of both pairs, and then this cluster's receiving node."""
        tcp: Rounds = {}
        new: Rounds = {}
        for _ in range(rounds):
            load.add_round(tcp, await load.tcp_in_turns(pairs, streams=1, seconds=SECONDS))
            load.add_round(new, await self._connections(pairs))
        figures, receiver = Figures(), self._lab.hosts[1]
        text = "TCP, 1 stream, with 1,000 network policies and 5,000 pods ÷ without policies"
        figures.ratio("policy_tcp1_over_none", tcp[ALL], tcp[NONE], text, at_least(0.95))
        text = "new connections/s with 1,000 network policies ÷ without policies"
        figures.ratio("policy_cps_over_none", new[ALL], new[NONE], text, at_least(0.9))
        changes = await self._changes(receiver)
        text = "from a pod's changed label to the kernel, with 1,000 policies"
        figures.median("policy_change_ms", changes, text, at_most(100), "0.00 ms")
        passed = await self.first_connections(pairs[-1].server)
        text = "new pods whose first SYN passes another node's policies"
        figures.put("policy_first_syn_percent", passed, text, at_least(95), "0.00 %")
        text = "from a node's first start until 1,000 policies are enforced"
        figures.put("policy_full_s", await self._start_again(receiver), text, at_most(10), "0.00 s")
        (control,) = receiver.pids("control")
        text = "resident memory of control with 1,000 policies"
        figures.put("policy_rss_mb", usage.rss_mb(control), text, at_most(150), "0.00 MB")
        return figures

    async def _apply(self, added: Sequence[dict[str, Any]]) -> None:
        """Add policies, and wait until both nodes have finished their work on them."""
        for policy in added:
            self._policies.put(policy)
        for host in self._lab.hosts:
            await enforced(host, len(added))
        await anyio.sleep(_SETTLE_S)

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
                begun = anyio.current_time()
                relabel(self._cluster, rng.randrange(LOCAL + 1, POD_COUNT))
                await tables_changed(events)
                found.append((anyio.current_time() - begun) * 1e3)
                await anyio.sleep(0.1)
        return found

    async def first_connections(self, server: Container) -> float:
        """Return the percentage of new pods whose SYN, sent right after ADD, is answered."""
        passed, address = 0, (server.ipv4, int(_PORT) + 1)
        with server.call(lambda: socket.create_server(address, backlog=STARTS)):
            for number in range(POD_COUNT, POD_COUNT + STARTS * SPACES, SPACES):
                pending = pod(number) | {"status": {"phase": "Pending"}}
                client = attach(self._cluster, self._lab, self._lab.hosts[0], pending)
                with client.call(socket.socket) as connection:
                    connection.settimeout(_SYN_S)
                    passed += connection.connect_ex(address) == 0
                await anyio.sleep(0.1)
        return 100 * passed / STARTS

    async def _start_again(self, host: Host) -> float:
        """Start a node that knows nothing; return the seconds until the policies are applied."""
        await host.stop_weft()
        (host.run_path / FILE).unlink()
        await host.run("nft", "flush", "ruleset")
        begun = anyio.current_time()
        self._cluster.start(host, WEFT_NO_PASSWORD="1")
        await enforced(host, POLICY_COUNT)
        return anyio.current_time() - begun
