"""The results of bench/mesh, as stored in bench/results/mesh.json."""

from __future__ import annotations

import msgspec


class NodeCost(msgspec.Struct, frozen=True):
    """The cost of a real node among ``peers``: CPU in percent of one core, by gossip interval.

    ``gossip`` is the part of the topology that neighbours send: ``part`` as our routers do,
    ``complete`` as Weave Net's do.
    """

    peers: int
    gossip: str
    cpu_percent: list[float]
    router_cpu_percent: list[float]
    rss_mb: float


class Stable(msgspec.Struct, frozen=True):
    """The cost of a stable full mesh for one router. ``received`` is the neighbours' gossip."""

    peers: int
    received: str
    cpu_percent: float
    sent_bytes_per_s: float
    received_bytes_per_s: float
    routes_ms: float


class Scale(msgspec.Struct, frozen=True):
    """The figures of the simulated mesh: handshakes by round, convergence by seed in intervals."""

    handshakes_per_s: list[float]
    converge_peers: int
    converge_intervals: list[float]
    growth: list[Stable]


class MeshResult(msgspec.Struct, frozen=True):
    """The results of all mesh benchmarks; ``at_limit`` is a node at its connection limit."""

    node: list[NodeCost]
    scale: Scale
    at_limit: NodeCost | None = None
