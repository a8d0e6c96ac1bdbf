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


class Changes(msgspec.Struct, frozen=True):
    """CPU time for each changed record, and that of control for a ``weft status`` after them."""

    control_ms: list[float]
    router_ms: list[float]
    status_ms: float


class ThinCost(msgspec.Struct, frozen=True):
    """The cost of a real node in a thin mesh of ``peers``.

    CPU is that of an idle node, in percent of one core by gossip interval. Memory is what each
    process has more than when the node was alone.
    """

    peers: int
    cpu_percent: list[float]
    router_cpu_percent: list[float]
    received_kb_per_s: float
    control_mb: float
    router_mb: float
    changes: Changes


class JoinCost(msgspec.Struct, frozen=True):
    """The CPU time of the average bystander for each join and leave, and its load when idle."""

    join_ms: list[float]
    leave_ms: list[float]
    idle_percent: float


class Joins(msgspec.Struct, frozen=True):
    """The costs in a full mesh of real ``nodes``; ``reference`` is None without git history."""

    nodes: int
    ours: JoinCost
    reference: JoinCost | None


class Stable(msgspec.Struct, frozen=True):
    """The cost of a stable full mesh for one router. ``received`` is the neighbours' gossip."""

    peers: int
    received: str
    cpu_percent: float
    sent_bytes_per_s: float
    received_bytes_per_s: float
    routes_ms: float


class Scale(msgspec.Struct, frozen=True):
    """The figures of the simulated mesh: handshakes by round, the others by join and by loss."""

    handshakes_per_s: list[float]
    peers: int
    join_kb: list[float]
    converge_intervals: list[float]
    growth: list[Stable]


class Failover(msgspec.Struct, frozen=True):
    """The outage that each kind of fault causes between healthy hosts, by round.

    ``upgrade_lost`` and ``upgrade_doubled`` count the broadcasts of all rounds.
    """

    dead_relay_ms: list[float]
    hung_relay_ms: list[float]
    udp_cut_ms: list[float]
    upgrade_gap_ms: list[float]
    upgrade_lost: int
    upgrade_doubled: int


class MeshResult(msgspec.Struct, frozen=True):
    """The results of all mesh benchmarks; ``direct_path_ms`` is by pair of hosts."""

    node: list[NodeCost]
    thin: list[ThinCost]
    scale: Scale
    direct_path_ms: list[float]
    failover: Failover
    joins: Joins
