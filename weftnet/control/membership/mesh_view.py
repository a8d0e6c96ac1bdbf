"""Converts the state of the mesh into the records of the report."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Iterable
from itertools import chain

from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.contract.report import Router, Rows
from weftnet.contract.status import ConnectionRecord, LinkRecord, PeerRecord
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


def membership(mesh: Mesh, peers: PeerViews) -> Router:
    """Return the report's ``Router``, as far as the mesh knows it."""
    options, own, targets = mesh.options, mesh.connections(), list(_targets(mesh))
    established = sum(len(peer.neighbours_established) for peer in mesh.peers)
    pending = sum(len(peer.connections) for peer in mesh.peers) - established
    releases = {str(one.peer): "Weave Net" for one in own if Feature.CIPHERS not in one.features}
    return Router(
        protocol_min_version=mesh.versions[0],
        protocol_max_version=mesh.versions[1],
        encryption=mesh.must_encrypt,
        peer_discovery=options.discovery,
        name=str(options.name),
        nick=options.nick,
        port=options.port,
        peers=Rows(peers.of(mesh)),
        connections=Rows(chain(map(_connection, own), targets)),
        termination_count=mesh.terminations,
        targets=Rows(mesh.configured_peers()),
        trusted_subnets=tuple(map(str, options.trusted_subnets)),
        messages_ignored=mesh.messages_ignored,
        unicasts_lost=mesh.unicasts_lost,
        connection_states=Counter([each.state for each in own] + [each.state for each in targets]),
        peer_connections=+Counter(established=established, pending=pending),
        thin_mesh=mesh.is_thin,
        remembered={str(name): address for name, address in mesh.cached_addresses().items()},
        releases=releases | {str(name): info.release for name, info in mesh.peer_infos().items()},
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
