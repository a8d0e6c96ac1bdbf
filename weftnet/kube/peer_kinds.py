"""The peers that network policy has to tell apart: old nodes, and hosts outside of the cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network

from weftnet.base.address_plan import AddressPlan
from weftnet.base.names import PeerName
from weftnet.mesh.interface import Mesh
from weftnet.policy.knowledge.old_nodes import FEATURE
from weftnet.policy.rules.addresses import Range, number_of, range_of
from weftnet.policy.rules.fields import merged, subtract


class PeerKinds:
    """The kinds of the peers at one moment; each is computed when it is first needed."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh

    @cached_property
    def old(self) -> frozenset[PeerName]:
        """The reachable peers that are old nodes, or have not said what they are."""
        peers, infos = self._mesh.peers, self._mesh.peer_infos().items()
        others = (name for name, each in infos if FEATURE in each.features or not each.node)
        return peers.reachable().difference(others, [peers.ourself.name])

    def outside(self, before: Iterable[int], nodes: Collection[str]) -> frozenset[int]:
        """Return the peers that are no Nodes; one that is unreachable stays what it was.

        An old router does not say what it is, but in a cluster has its Node's name as nickname.
        """
        infos = self._mesh.peer_infos()
        found = {name for name, each in infos.items() if not each.node}
        found.update(name for name in map(PeerName.from_int, before) if name not in infos)
        for peer in filter(None, map(self._mesh.peers.get, self._mesh.old_routers())):
            if peer.nick.lower() in nodes:
                found.discard(peer.name)
            elif nodes and peer.nick:
                found.add(peer.name)
        return frozenset(map(int, found))


def addresses_of(pieces: Iterable[tuple[int, int]], plan: AddressPlan) -> tuple[Range, ...]:
    """Return the addresses of both families for pieces of the ring, whose ends are exclusive."""
    found = merged((start, end - 1) for start, end in pieces if start < end)
    offsets = [0, *([number_of(str(plan.mapped(IPv4Address(0))))] if plan.prefix else [])]
    return tuple((first + each, last + each) for each in offsets for first, last in found)


def pod_ranges(
    numbers: IPv4Network, plan: AddressPlan, without: Iterable[tuple[int, int]] = ()
) -> tuple[Range, ...]:
    """Return the addresses that pods may have, except those for some pieces of the ring."""
    network, broadcast = range_of(numbers)
    whole = [(network + 1, broadcast - 1), *([range_of(plan.prefix)] if plan.prefix else [])]
    return tuple(subtract(whole, addresses_of(without, plan)))
