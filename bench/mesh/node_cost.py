"""The CPU time and memory of control in a large mesh in which nothing changes.

    python -m bench.mesh.node_cost [part|complete|limit]...      one JSON object for each

The node is ``weft launch`` with a password in a lab. Its neighbours are :mod:`bench.mesh.crowd`,
which send the messages of a full mesh. CPU time is the scheduler's run time of all threads of
control over whole gossip intervals.

``limit`` is a node at its connection limit, with default options. It knows of the peers that are
not its neighbours by discovery, and half of them are also direct peers, as on Kubernetes.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable

import anyio
import msgspec

from bench.mesh import crowd
from bench.mesh.result import NodeCost
from bench.system import usage
from weftnet.base.errors import WeftError
from weftnet.lab.lab import Lab
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S

PEERS = 100
PEERS_BEYOND_LIMIT = 300
SETTLE_S = 10.0
INTERVALS = 2
_JOIN_TIMEOUT_S = 60.0
_PASSWORD = "a benchmark's password"


async def measure(gossip: str, peers: int = PEERS, *options: str) -> NodeCost:
    """Measure one node among ``peers``, launched with ``options``.

    Raises:
        WeftError: not all neighbours connect, or the node does not learn of all peers.
    """
    near = crowd.neighbours_of(0, peers)
    far = [crowd.address(number) for number in range(1, peers) if number not in near]
    async with Lab(nodes=1) as lab:
        host = lab.hosts[0]
        host.ip(*(f"addr add {crowd.address(n)}/32 dev lo" for n in range(1, peers)))
        await host.start_weft(*options, peers=[], password=_PASSWORD)
        file = host.write_password(_PASSWORD)
        argv = [sys.executable, "-m", "bench.mesh.crowd", host.address, str(peers), file]
        neighbours = host.spawn(*argv, gossip)
        with anyio.move_on_after(_JOIN_TIMEOUT_S):
            while "ready" not in neighbours.stderr():
                if neighbours.returncode is not None:
                    raise WeftError(neighbours.describe())
                await anyio.sleep(0.1)
        if "ready" not in neighbours.stderr():
            raise WeftError(f"only some of {peers} came: {await host.weft_status()}")
        await host.wait_established(len(near), timeout_s=60.0)
        if far:
            await host.connect(*far[::2])
        await anyio.sleep(SETTLE_S)
        (control,), (router,) = host.pids("control"), host.pids("router")
        ours, theirs = [], []
        for _ in range(INTERVALS):
            before, router_before = usage.usage([control]), usage.usage([router])
            start = anyio.current_time()
            await anyio.sleep(GOSSIP_INTERVAL_S)
            elapsed_s = anyio.current_time() - start
            ours.append(_percent(usage.usage([control]), before, elapsed_s))
            theirs.append(_percent(usage.usage([router]), router_before, elapsed_s))
        if neighbours.returncode is not None:
            raise WeftError(neighbours.describe())
        status = await host.weft_status()
        if f"({len(near)} established" not in status or f"Peers: {peers} " not in status:
            raise WeftError(f"not {len(near)} neighbours among {peers} peers any more: {status}")
        return NodeCost(peers, gossip, ours, theirs, usage.rss_peak_mb(control))


def _percent(after: usage.Usage, before: usage.Usage, elapsed_s: float) -> float:
    return round((after - before).cpu_ns / elapsed_s / 1e7, 3)


async def measure_all(kinds: Iterable[str] = ("part", "complete")) -> list[NodeCost]:
    """Measure a node in a full mesh once for each kind of gossip."""
    return [await measure(kind, PEERS, "--no-discovery") for kind in kinds]


async def measure_at_limit() -> NodeCost:
    """Measure a node with default options among more peers than it may connect to."""
    return await measure("part", PEERS_BEYOND_LIMIT)


if __name__ == "__main__":
    for kind in sys.argv[1:] or ("part",):
        cost = anyio.run(measure_at_limit) if kind == "limit" else anyio.run(measure_all, [kind])[0]
        sys.stdout.write(f"{msgspec.json.encode(cost).decode()}\n")
