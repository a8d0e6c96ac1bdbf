"""The peers that network policy has to tell apart: old nodes, and hosts outside of the cluster."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import cached_property

from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.mesh.interface import Mesh


class PeerKinds:
    """The kinds of the peers at one moment; each is computed when it is first needed."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh

    @cached_property
    def old(self) -> frozenset[PeerName]:
        """The reachable peers that are old nodes, or have not said what they are."""
        peers, infos = self._mesh.peers, self._mesh.peer_infos().items()
        others = (
            name for name, each in infos if Feature.WITHDRAWALS in each.features or not each.node
        )
        return peers.reachable().difference(others, [peers.ourself.name])

    @cached_property
    def with_records(self) -> frozenset[PeerName]:
        """The reachable peers that read the records of Nodes."""
        infos = self._mesh.peer_infos().items()
        return self._mesh.peers.reachable().intersection(name for name, each in infos if each.pods)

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
