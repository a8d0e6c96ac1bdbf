"""Helpers that build thin meshes of simulated hosts, and compute their expected connections."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Iterable
from typing import Any

from tests.sim.mesh.net import SimulatedMesh, SimulatedMeshHost, name_of
from weftnet.base.ip import Family

#: A limit with which few hosts make a thin mesh.
LIMIT = 8


def start(net: SimulatedMesh, number: int, *peers: int, **options: Any) -> SimulatedMeshHost:
    """Start a Weftnet router, and give it ``peers``."""
    host = net.add(number, **{"families": [Family.IPV4], "full_mesh_limit": LIMIT, **options})
    host.connect(*peers)
    return host


def grow(net: SimulatedMesh, numbers: Iterable[int], seed: int = 1, **options: Any) -> None:
    """Start routers that are all given the same peer, ten in a second, and let the mesh settle."""
    for number in numbers:
        start(net, number, *{seed} - {number}, **options)
        net.run(0.1)
    net.run(20)


def in_order(numbers: Iterable[int], order: int) -> list[int]:
    """Sort hosts as the protocol prescribes."""
    return sorted(
        numbers, key=lambda each: hashlib.sha256(bytes((order,)) + name_of(each).octets).digest()
    )


def ring_links(numbers: Iterable[int]) -> set[frozenset[int]]:
    """Return the pairs of hosts that follow each other in one of the four orders."""
    numbers = list(numbers)
    rings = (in_order(numbers, order) for order in range(4))
    return {frozenset(pair) for ring in rings for pair in itertools.pairwise([*ring, ring[0]])}


def is_settled(net: SimulatedMesh) -> bool:
    """Return whether all hosts have the same topology, in which frames pass every connection."""
    return net.established() and net.agree()


def activity(net: SimulatedMesh) -> list[tuple[int, int]]:
    """Return values that change when any host dials, or gains or loses a connection."""
    return [(host.dials, host.core.peers.ourself.version) for host in net.alive()]
