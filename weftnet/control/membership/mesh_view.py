"""The mesh as status and reports show it; see weftnet/control/node.py."""

from __future__ import annotations

from collections.abc import Iterable

from weftnet.base.names import PeerName
from weftnet.base.overlays import FAST
from weftnet.base.warnings import NodeWarning
from weftnet.control.node import ConnectionView, LinkView, Membership, PeerView
from weftnet.crypto.ciphers import FEATURE
from weftnet.mesh.core import MeshCore
from weftnet.mesh.status import connection_statuses, target_statuses
from weftnet.mesh.topology.peer import Connections, Peer


class PeerViews:
    """The records of all peers.

    In a mesh of hundreds of peers these have tens of thousands of connections, so the records of
    connections are kept as long as nothing in them changes.
    """

    def __init__(self) -> None:
        self._nicks: dict[PeerName, str] = {}
        self._links: dict[PeerName, tuple[Connections, tuple[LinkView, ...]]] = {}

    def of(self, core: MeshCore) -> tuple[PeerView, ...]:
        """Return the records of the peers in ``core``, ordered by name."""
        nicks = {peer.name: peer.nick for peer in core.peers}
        kept = self._links if nicks == self._nicks else {}
        self._nicks, self._links = nicks, {}
        for peer in core.peers:
            known = kept.get(peer.name)
            # a peer's connections are replaced as a whole, never changed
            if known is None or known[0] is not peer.connections:
                known = peer.connections, tuple(_links(peer, nicks))
            self._links[peer.name] = known
        return tuple(
            PeerView(
                name=peer.name,
                nick=peer.nick,
                uid=peer.uid,
                short_id=peer.short_id,
                version=peer.version,
                connections=self._links[peer.name][1],
            )
            for peer in sorted(core.peers, key=lambda peer: peer.name)
        )


def membership(
    core: MeshCore, now: float, warnings: Iterable[NodeWarning], peers: PeerViews
) -> Membership:
    """Return the state of the mesh at ``now``, a time of the core's clock."""
    options = core.options
    return Membership(
        protocol=options.versions,
        encryption=options.password is not None,
        discovery=options.discovery,
        targets=tuple(core.dialer.direct),
        peers=peers.of(core),
        connections=tuple(_connections(core, now)),
        trusted_subnets=tuple(str(subnet) for subnet in options.trusted_subnets),
        terminations=core.dialer.terminations,
        warnings=tuple(warnings),
        remembered=core.remembered.addrs,
    )


def _links(peer: Peer, nicks: dict[PeerName, str]) -> Iterable[LinkView]:
    for name, record in sorted(peer.connections.items()):
        yield LinkView(
            name=name,
            nick=nicks.get(name, ""),
            address=record.addr,
            outbound=record.outbound,
            established=record.established,
        )


def _connections(core: MeshCore, now: float) -> Iterable[ConnectionView]:
    for own in connection_statuses(core, now):
        yield ConnectionView(
            address=own.addr,
            outbound=own.outbound,
            state=own.state,
            peer=own.peer,
            nick=own.nick,
            overlay=own.overlays[-1] if own.overlays else "",
            sealed=own.sealed,
            fast=FAST in own.offered and FEATURE not in own.features,
        )
    for target in target_statuses(core, now):
        yield ConnectionView(
            address=target.addr,
            outbound=True,
            state=target.state,
            overlay="",
            error=target.last_error,
            retry_in_s=target.retry_in_s,
        )
