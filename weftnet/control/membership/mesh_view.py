"""Converts the state of the mesh into the records for status and report (api/node_view.py)."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable

from weftnet.api.node_view import MembershipView
from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.contract.status import ConnectionRecord, LinkRecord, PeerRecord
from weftnet.contract.warnings import NodeWarning
from weftnet.mesh.endpoints import from_topology
from weftnet.mesh.interface import ConnectionStatus, Mesh
from weftnet.mesh.topology.peer import Connections, Peer


class PeerViews:
    """Builds and caches the status records of all peers.

    A large mesh has tens of thousands of connections, so the records of a peer's connections are
    reused as long as nothing in them changes.
    """

    def __init__(self) -> None:
        self._made_of: object = None
        self._all: tuple[PeerRecord, ...] = ()
        self._nicks: dict[PeerName, str] = {}
        self._ports: dict[PeerName, int] = {}
        self._links: dict[PeerName, tuple[Connections, tuple[LinkRecord, ...]]] = {}

    def of(self, mesh: Mesh) -> tuple[PeerRecord, ...]:
        """Return the records of the peers in ``mesh``, ordered by name."""
        ports = {name: info.port for name, info in mesh.peer_infos().items()}
        ports[mesh.options.name] = mesh.options.port
        made_of = (mesh.peers.generation, mesh.peers.ourself.version, ports)
        if made_of != self._made_of:
            self._update_links(mesh, ports)
            self._made_of = made_of
            self._all = tuple(
                PeerRecord(
                    name=_text_of(peer.name),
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
            # A test of identity is enough, since a peer's connections are only replaced as a whole.
            if known is None or known[0] is not peer.connections or changed & peer.neighbours:
                known = peer.connections, tuple(_links(peer, nicks, ports))
            self._links[peer.name] = known


def membership(mesh: Mesh, warnings: Iterable[NodeWarning], peers: PeerViews) -> MembershipView:
    """Return the state of the mesh."""
    options, own = mesh.options, mesh.connections()
    return MembershipView(
        protocol=mesh.versions,
        encryption=mesh.must_encrypt,
        discovery=options.discovery,
        targets=mesh.configured_peers(),
        peers=peers.of(mesh),
        connections=(*map(_connection, own), *_targets(mesh)),
        trusted_subnets=tuple(str(subnet) for subnet in options.trusted_subnets),
        terminations=mesh.terminations,
        messages_ignored=mesh.messages_ignored,
        unicasts_lost=mesh.unicasts_lost,
        warnings=tuple(warnings),
        remembered=mesh.cached_addresses(),
        is_thin=mesh.is_thin,
        releases={
            **{one.peer: "Weave Net" for one in own if Feature.CIPHERS not in one.features},
            **{name: info.release for name, info in mesh.peer_infos().items()},
        },
    )


def _text_of(name: PeerName) -> str:
    return sys.intern(str(name))  # All links to that peer share one string.


def _links(
    peer: Peer, nicks: dict[PeerName, str], ports: dict[PeerName, int]
) -> Iterable[LinkRecord]:
    for name, record in sorted(peer.connections.items(), key=lambda item: item[0].octets):
        yield LinkRecord(
            name=_text_of(name),
            nick=nicks.get(name, ""),
            address=from_topology(record.addr),
            # The topology does not record the direction of an IPv6 connection. The connection is
            # outbound if its remote port is the port at which the other peer listens.
            outbound=record.outbound or record.addr.endswith(f"/{ports.get(name)}"),
            established=record.established,
        )


def _connection(own: ConnectionStatus) -> ConnectionRecord:
    return ConnectionRecord.of_peer(
        own.peer,
        own.nick,
        own.addr,
        own.state,
        outbound=own.outbound,
        overlay=own.overlays[-1] if own.overlays else "",
        encrypted=bool(own.sealed),
        trusted=own.sealed is False,
        not_trusted=own.not_trusted or None,
        key_age_s=None if own.key_age_s is None else int(own.key_age_s),
        key_renewal=own.renews_keys,
        host_key=own.peer_key.hex() or None,
    )


def _targets(mesh: Mesh) -> Iterable[ConnectionRecord]:
    for target in mesh.targets():
        retry_at_s = None if target.retry_in_s is None else time.time() + target.retry_in_s
        yield ConnectionRecord.of_target(target.addr, target.state, target.last_error, retry_at_s)
