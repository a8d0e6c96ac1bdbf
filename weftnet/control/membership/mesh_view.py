"""The mesh as status and reports show it; see weftnet/api/node_view.py."""

from __future__ import annotations

from collections.abc import Iterable

from weftnet.api.node_view import ConnectionView, LinkView, Membership, PeerView
from weftnet.base.names import PeerName
from weftnet.contract.overlays import FAST
from weftnet.contract.warnings import NodeWarning
from weftnet.crypto.ciphers import FEATURE
from weftnet.mesh.endpoints import from_topology
from weftnet.mesh.interface import Mesh
from weftnet.mesh.topology.peer import Connections, Peer


class PeerViews:
    """The records of all peers.

    A large mesh has tens of thousands of connections, so the record of a peer is kept as long as
    nothing in it changes.
    """

    def __init__(self) -> None:
        self._made_of: object = None
        self._all: tuple[PeerView, ...] = ()
        self._nicks: dict[PeerName, str] = {}
        self._ports: dict[PeerName, int] = {}
        self._links: dict[PeerName, tuple[Connections, tuple[LinkView, ...]]] = {}

    def of(self, mesh: Mesh) -> tuple[PeerView, ...]:
        """Return the records of the peers in ``mesh``, ordered by name."""
        ports = {name: info.port for name, info in mesh.peer_infos().items()}
        ports[mesh.options.name] = mesh.options.port
        made_of = (mesh.peers.generation, mesh.peers.ourself.version, ports)
        if made_of != self._made_of:
            self._update_links(mesh, ports)
            self._made_of = made_of
            self._all = tuple(
                PeerView(
                    name=peer.name,
                    nick=peer.nick,
                    uid=peer.uid,
                    short_id=peer.short_id,
                    version=peer.version,
                    connections=self._links[peer.name][1],
                )
                for peer in sorted(mesh.peers, key=lambda peer: peer.name.octets)
            )
        return self._all

    def _update_links(self, mesh: Mesh, ports: dict[PeerName, int]) -> None:
        nicks = {peer.name: peer.nick for peer in mesh.peers}
        changed = {name for name, _ in nicks.items() ^ self._nicks.items()}
        changed |= {name for name, _ in ports.items() ^ self._ports.items()}
        kept = self._links
        self._nicks, self._ports, self._links = nicks, ports, {}
        for peer in mesh.peers:
            known = kept.get(peer.name)
            # a peer's connections are replaced as a whole, never changed
            if known is None or known[0] is not peer.connections or changed & peer.neighbours:
                known = peer.connections, tuple(_links(peer, nicks, ports))
            self._links[peer.name] = known


def membership(mesh: Mesh, warnings: Iterable[NodeWarning], peers: PeerViews) -> Membership:
    """Return the state of the mesh."""
    options = mesh.options
    return Membership(
        protocol=mesh.versions,
        encryption=mesh.must_encrypt,
        discovery=options.discovery,
        targets=mesh.configured_peers(),
        peers=peers.of(mesh),
        connections=tuple(_connections(mesh)),
        trusted_subnets=tuple(str(subnet) for subnet in options.trusted_subnets),
        terminations=mesh.terminations,
        warnings=tuple(warnings),
        remembered=mesh.cached_addresses(),
        is_thin=mesh.is_thin,
    )


def _links(
    peer: Peer, nicks: dict[PeerName, str], ports: dict[PeerName, int]
) -> Iterable[LinkView]:
    for name, record in sorted(peer.connections.items(), key=lambda item: item[0].octets):
        yield LinkView(
            name=name,
            nick=nicks.get(name, ""),
            address=from_topology(record.addr),
            # the record of an IPv6 connection hides its direction, but the port shows it
            outbound=record.outbound or record.addr.endswith(f"/{ports.get(name)}"),
            established=record.established,
        )


def _connections(mesh: Mesh) -> Iterable[ConnectionView]:
    for own in mesh.connections():
        yield ConnectionView(
            address=own.addr,
            outbound=own.outbound,
            state=own.state,
            peer=own.peer,
            nick=own.nick,
            overlay=own.overlays[-1] if own.overlays else "",
            sealed=own.sealed,
            fast=FAST in own.offered and FEATURE not in own.features,
            key_age_s=own.key_age_s,
            renews_keys=own.renews_keys,
            is_silent=own.is_silent,
            host_key=own.peer_key,
        )
    for target in mesh.targets():
        yield ConnectionView(
            address=target.addr,
            outbound=True,
            state=target.state,
            overlay="",
            error=target.last_error,
            retry_in_s=target.retry_in_s,
        )
