"""Builders of the graphs that routes are computed from, out of plain lists of connections."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from weftnet.base.names import PeerName
from weftnet.mesh.topology.routes import Graph


class Link(NamedTuple):
    """A connection to ``target`` as ``source`` reports it."""

    source: PeerName
    target: PeerName
    established: bool = True


def graph_of_all(peers: Iterable[PeerName], links: Iterable[Link]) -> Graph:
    """Build the graph of all connections, in the direction in which they are reported."""
    table: dict[PeerName, set[PeerName]] = {peer: set() for peer in peers}
    for link in links:
        table.setdefault(link.source, set()).add(link.target)
        table.setdefault(link.target, set())
    return Graph({peer: frozenset(ends) for peer, ends in table.items()})


def graph_of_established(peers: Iterable[PeerName], links: Iterable[Link]) -> Graph:
    """Build the graph of the connections that both ends report as established."""
    reported = list(links)
    up = {(link.source, link.target) for link in reported if link.established}
    names = {*peers, *(link.source for link in reported), *(link.target for link in reported)}
    return graph_of_all(names, [Link(*ends) for ends in up if (ends[1], ends[0]) in up])
