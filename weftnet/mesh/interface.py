"""The mesh as other packages use it: commands, queries, and a handle for each gossip channel.

Every command takes effect at once: it calls the core with the current time, and then has the core's
events handled and its bytes sent. :class:`weftnet.mesh.node.MeshNode` is the implementation on
sockets. Simulations supply their own clock and transport.

A *configured peer* is one that the user has given, and a *target* is an ``IP:port`` to dial. The
status of targets leaves out connected targets, which appear as connections, and suspended targets,
which must not be dialled now.

Ref: docs/protocol/mesh.md#dialling.
"""

from __future__ import annotations

import dataclasses
import random
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from weftnet.base.ip import join_host_port
from weftnet.base.names import PeerName
from weftnet.contract.features import Feature
from weftnet.mesh.connection.close_reason import CloseReason
from weftnet.mesh.connection.connection import ConnectionState
from weftnet.mesh.connection.key_handshake import Hello, Keyless, Roster
from weftnet.mesh.core import MeshCore
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.gossip.gossip import GossipData, Gossiper
from weftnet.mesh.gossip.peer_info import PeerInfo
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.targets import TargetState
from weftnet.mesh.topology.transit import DRAIN_S, can_be_bypassed


class GossipChannel:
    """The sending side of one gossip channel; see :meth:`Mesh.channel`."""

    def __init__(
        self, name: str, core: MeshCore, now: Callable[[], float], flush: Callable[[], None]
    ) -> None:
        self._name = name
        self._core = core
        self._now = now
        self._flush = flush

    def send(self, peer: PeerName, data: bytes) -> bool:
        """Send a message to one peer; return False if the peer is unreachable."""
        sent = self._core.send_unicast(self._name, peer, data, self._now())
        self._flush()
        return sent

    def broadcast(self, data: GossipData) -> None:
        """Send state to every peer."""
        self._core.gossip.broadcast(self._name, data)
        self._flush()

    def relay(self, source: PeerName, data: GossipData) -> None:
        """Forward a broadcast of ``source`` along the broadcast route of that peer."""
        self._core.gossip.relay(self._name, source, data)
        self._flush()

    def gossip(self, data: GossipData) -> None:
        """Send state to a few neighbours."""
        self._core.gossip.gossip(self._name, data)
        self._flush()


class Mesh:
    """This node's view of the mesh. ``options``, ``peers`` and ``routes`` are read-only.

    ``now`` is the core's clock. ``flush`` processes the core's events and sends its bytes.
    """

    def __init__(self, core: MeshCore, now: Callable[[], float], flush: Callable[[], None]) -> None:
        self._core = core
        self._flush = flush
        self.now = now
        self.options = core.options
        self.peers = core.peers
        self.routes = core.routes
        #: True if this host joined by a token. It then has peers even without a configured peer.
        self.is_invited = False

    def channel(self, name: str, gossiper: Gossiper) -> GossipChannel:
        """Register the owner of a gossip channel, and return the channel's sending side.

        Call this before the first connection is made.
        """
        self._core.gossip.register(name, gossiper)
        return GossipChannel(name, self._core, self.now, self._flush)

    def change_passwords(self, password: bytes, old: bytes | None) -> None:
        """Replace the passwords of an encrypted mesh; abort connections whose peer proved neither.

        A peer that does not support proofs of a password has to dial again. Frames continue
        meanwhile, since both routers keep the data path of an aborted connection for a while.
        """
        core = self._core
        assert core.options.password, "encryption begins only with a new run"
        options = dataclasses.replace(core.options, password=password, old_password=old)
        self.options = core.options = core.keys.options = options
        for connection in core.connections():
            if not connection.change_passwords(options.passwords):
                core.closed(connection.ident, self.now(), "the password has changed")
        self._flush()

    # --- host keys -------------------------------------------------------------------------------

    @property
    def roster(self) -> Roster | None:
        """The member list; None in a network without host keys."""
        return self._core.keys.roster

    @property
    def is_member(self) -> bool:
        """True if this host's key is listed."""
        return self._core.keys.is_member

    @property
    def accepts_keyless(self) -> bool:
        """True if peers may connect without a host key. They need the password, if there is one."""
        return self._core.keys.accepts_keyless

    @property
    def may_encrypt(self) -> bool:
        """True if this node has a password or host keys."""
        return self.options.password is not None or self.roster is not None

    @property
    def must_encrypt(self) -> bool:
        """True if no peer gets an unencrypted connection."""
        keyless = Keyless.ALL if self.roster is None else self.roster.keyless
        return self.options.password is not None or keyless is not Keyless.ALL

    @property
    def versions(self) -> tuple[int, int]:
        """The lowest and the highest version of the protocol that this node speaks."""
        return self._core.keys.versions()

    def set_roster(self, roster: Roster) -> None:
        """Use a new or changed member list, and close the connections that it does not allow."""
        self._core.set_roster(roster, self.now())
        self._flush()

    def respond_to_join(self, conn: int, response: Hello) -> None:
        """Send the response to a request to join. A final response closes the connection."""
        self._core.respond_to_join(conn, response, self.now())
        self._flush()

    # --- what peers say about themselves ---------------------------------------------------------

    def describe(self, **fields: Any) -> None:
        """Set fields of this node's :class:`PeerInfo`, which all peers then learn."""
        self._core.describe(self.now(), **fields)
        self._flush()

    def offer(self, feature: Feature, *, when: bool = True) -> None:
        """Announce a feature in this node's information, or withdraw it if ``when`` is False."""
        listed = own.features if (own := self.own_info()) else ()
        if (feature in listed) != when:
            others = tuple(each for each in listed if each != feature)
            self.describe(features=(*others, feature.value) if when else others)

    def own_info(self) -> PeerInfo | None:
        """Return this node's own information; None before :meth:`describe` is called."""
        own = self._core.directory.own
        return None if own is None else own.info

    def peer_info(self, peer: PeerName) -> PeerInfo | None:
        """Return the information that another peer has announced; None if there is none."""
        record = self._core.directory.records.get(peer)
        return None if record is None else record.info

    def peer_infos(self) -> dict[PeerName, PeerInfo]:
        """Return the information of the other peers. Legacy peers announce none."""
        return {name: each.info for name, each in self._core.directory.records.items()}

    def legacy_peers(self) -> list[PeerName]:
        """List the peers that have ignored the requests for their information for about 15 s."""
        return self._core.directory.legacy_peers()

    # --- peers to dial ---------------------------------------------------------------------------

    def add(self, peers: Iterable[ConfiguredPeer], *, replace: bool = False) -> None:
        """Keep connected to ``peers``; with ``replace`` they replace all configured peers."""
        self._core.connect(peers, self.now(), replace=replace)
        self._flush()

    def forget(self, texts: Iterable[str]) -> None:
        """Remove configured peers; their connections stay."""
        self._core.forget(texts, self.now())
        self._flush()

    def move(self, conn: int) -> None:
        """Replace a connection by one that uses the host's current route, if the dial succeeds."""
        self._core.move(conn)
        self._flush()

    def retry(self, addr: str) -> None:
        """Dial a target (``IP:port``) without waiting for its back-off."""
        self._core.retry(addr, self.now())
        self._flush()

    def configured(self) -> list[ConfiguredPeer]:
        """Return the configured peers, with their present addresses."""
        return list(self._core.dialer.configured.values())

    def configured_peers(self) -> tuple[str, ...]:
        """Return the configured peers as the user gave them."""
        return tuple(self._core.dialer.configured)

    def met_at_configured(self) -> dict[str, PeerName]:
        """Return the peer that last responded at each configured ``IP:port``."""
        found = self._core.dialer.configured_addrs_by_peer()
        return {addr: name for name, addrs in found.items() for addr in addrs}

    def restore_met(self, peers: Mapping[str, PeerName]) -> None:
        """Load the peers that responded at each configured ``IP:port`` in the previous run."""
        self._core.dialer.met_before = dict(peers)

    def count_other_configured_peers(self) -> int:
        """Count the configured peers other than this node itself.

        If this host joined by a token, the result is at least 1, for its inviter.
        """
        dialer = self._core.dialer

        def may_be_another(addr: str) -> bool:
            target = dialer.targets.get(addr)
            return target is None or target.last_error is not CloseReason.OURSELF

        addrs = map(dialer.addrs, dialer.configured.values())
        count = sum(not each or any(map(may_be_another, each)) for each in addrs)
        return max(count, int(self.is_invited))

    def is_configured(self, ip: str) -> bool:
        """Return whether a configured peer has this IP address."""
        return any(ip in peer.ips for peer in self._core.dialer.configured.values())

    def neighbour_addresses(self) -> dict[int, str]:
        """Return the IP address of each neighbour, by the number of its connection."""
        return {each.ident: host_of(each.addr) for each in self._core.local}

    def neighbour_address(self, peer: PeerName) -> str:
        """Return the IP address of a neighbour; "" for any other peer."""
        connection = self._core.local.get(peer)
        return "" if connection is None else host_of(connection.addr)

    def port_of_neighbour(self, peer: PeerName) -> str:
        """Return the ``IP:port`` at which a neighbour can be dialled; "" for any other peer.

        The IP address is always that of the connection to the neighbour.
        """
        if (connection := self._core.local.get(peer)) is None:
            return ""
        port = ((info := self.peer_info(peer)) and info.port) or self.options.port
        return connection.target or join_host_port(host_of(connection.addr), port)

    def is_target(self, addr: str) -> bool:
        """Return whether this node dials ``addr`` (``IP:port``)."""
        return addr in self._core.dialer.targets

    def has_pending_attempts(self) -> bool:
        """Return whether a target is being dialled, or waits for its first attempt."""
        return any(
            target.state is TargetState.ATTEMPTING
            or (target.state is TargetState.WAITING and target.last_error is None)
            for target in self._core.dialer.targets.values()
        )

    def cached_addresses(self) -> dict[PeerName, str]:
        """Return the addresses of peers, to be stored for the next run."""
        return self._core.address_cache.addrs

    def cached_fallbacks(self) -> dict[str, PeerName]:
        """Return the peers' addresses outside the trusted subnets, to store for the next run."""
        return self._core.address_cache.fallbacks

    def restore_addresses(
        self, addrs: Mapping[PeerName, str], fallbacks: Mapping[str, PeerName] | None = None
    ) -> None:
        """Load the addresses of peers that the previous run stored."""
        self._core.address_cache.load(addrs, fallbacks)

    # --- overlays: the data paths, such as sleeve and fastdp -------------------------------------

    def prefer_overlay(self, overlay: str, *, encrypted_too: bool) -> None:
        """Offer ``overlay`` first on new connections whose datagrams are unencrypted.

        With ``encrypted_too``, offer it first on all new connections.
        """
        self._core.factory.unencrypted_overlays = (overlay,)
        self._core.factory.sealed_overlays = (overlay,) if encrypted_too else ()

    def send_overlay_control(self, conn: int, overlay: str, kind: int, data: bytes) -> None:
        """Send a control message to the neighbour's side of an overlay; ``kind`` is the sub-tag."""
        self._core.send_overlay_control(conn, overlay, kind, data, self.now())
        self._flush()

    def overlay_established(self, conn: int) -> None:
        """Mark a connection as established: the neighbour has acknowledged our datagrams."""
        self._core.overlay_established(conn, self.now())
        self._flush()

    def drain(self) -> float:
        """Make other peers route frames around this node; return the seconds to wait for that."""
        if not can_be_bypassed(self._core.peers):
            return 0.0
        self._core.set_draining(self.now(), draining=True)
        self._flush()
        return DRAIN_S

    def end_drain(self) -> None:
        """Undo :meth:`drain`, once a new router process is ready to relay frames."""
        self._core.set_draining(self.now(), draining=False)
        self._flush()

    def overlay_silent(self, conn: int, *, silent: bool, held_down: bool = False) -> None:
        """Withdraw a connection from the routes of frames, or restore it.

        With ``held_down``, the connection is restored only as a last resort.
        """
        self._core.overlay_silent(conn, self.now(), silent=silent, held_down=held_down)
        self._flush()

    def try_other_family(self, conn: int) -> None:
        """Replace a connection whose datagrams are lost by one of the other IP family, if any."""
        self._core.try_other_family(conn, self.now())
        self._flush()

    def overlay_failed(self, conn: int, reason: str) -> None:
        """Close a connection on which no overlay works."""
        self._core.overlay_failed(conn, reason, self.now())
        self._flush()

    # --- status ----------------------------------------------------------------------------------

    @property
    def is_thin(self) -> bool:
        """True while there are so many peers that this node connects only to a few."""
        return self._core.thin.is_thin

    @property
    def connection_count(self) -> int:
        """The number of connections to neighbours."""
        return len(self._core.local)

    @property
    def terminations(self) -> int:
        """The number of connections to neighbours that have ended, without failed handshakes."""
        return self._core.dialer.terminations

    @property
    def messages_ignored(self) -> int:
        """The number of messages with an unknown tag, and of malformed overlay control messages."""
        return self._core.messages_ignored

    @property
    def unicasts_lost(self) -> int:
        """The number of gossip unicasts, sent or relayed, that had no loop-free route."""
        return self._core.gossip.unicasts_lost

    @property
    def password_mismatches(self) -> int:
        """The number of connections, of either direction, whose other end had another password."""
        return self._core.password_mismatches

    def hosts_with_other_password(self, within_s: float) -> set[str]:
        """Return the IP addresses of routers that recently had another password, or none."""
        since = self.now() - within_s
        return {host_of(addr) for addr, at in self._core.recent_mismatches if at > since}

    def configured_addresses(self) -> dict[str, tuple[str, ...]]:
        """Return the IP addresses of each configured peer, by its text as the user gave it."""
        return {text: tuple(each.ips) for text, each in self._core.dialer.configured.items()}

    def targets_of(self, peer: ConfiguredPeer) -> list[str]:
        """Return every ``IP:port`` that is dialled for a configured peer."""
        return self._core.dialer.addrs(peer)

    def credentials(self, conn: int) -> tuple[bytes, bytes] | None:
        """Return the password and the host key that a connection's peer has proved, or None."""
        connection = self._core.connection(conn)
        return None if connection is None else (connection.password, connection.peer_key)

    def connections(self) -> list[ConnectionStatus]:
        """List the connections to neighbours, ordered by address."""
        return connection_statuses(self._core, self.now())

    def targets(self) -> list[TargetStatus]:
        """List the targets without a connection, ordered by address."""
        return target_statuses(self._core, self.now())

    def needing_other_family(self) -> list[str]:
        """List the ``IP:port`` of unreachable peers that have no family in common with us."""
        dialer = self._core.dialer
        old = (a for a, each in dialer.targets.items() if each.last_error is CloseReason.NO_IPV6)
        return sorted({*dialer.out_of_reach, *old})

    def unreachable_peers(self) -> list[UnreachablePeer]:
        """List the configured peers that were never reached, or have been down for a long time."""
        return unreachable_peers(self._core, self.now())


def mesh_without_peers(name: PeerName) -> Mesh:
    """Return a mesh that has no sockets and never gets a peer, for a subsystem that runs alone."""
    core = MeshCore(MeshOptions(name=name, nick="", uid=1), time.monotonic(), random.Random())
    return Mesh(core, time.monotonic, lambda: None)


class ConnectionStatus(msgspec.Struct, frozen=True):
    """The status of one of this node's connections.

    ``sealed`` is True if datagrams are encrypted, False if only the TCP messages are, and None if
    nothing is. ``offered`` are the other end's overlays, and ``overlays`` the common ones.
    ``features`` are the keys in the other end's introduction that Weave Net does not have.
    ``key_age_s`` is the age of the key that encrypts the TCP messages.
    """

    conn: int
    addr: str
    outbound: bool
    state: str
    peer: PeerName
    nick: str
    overlays: tuple[str, ...]
    features: frozenset[str]
    offered: tuple[str, ...]
    sealed: bool | None
    age_s: float
    has_old_password: bool
    key_age_s: float | None = None
    renews_keys: bool = False
    #: True if the connection was established, and is "pending" only because its datagrams stopped.
    is_silent: bool = False
    #: The host key that the peer has proved; empty without one.
    peer_key: bytes = b""
    #: Why this node's trusted subnets do not apply; "" if they do, or if it has none.
    not_trusted: str = ""


class TargetStatus(msgspec.Struct, frozen=True):
    """A target without a connection: ``connecting``, ``retrying``, ``failed`` or ``waiting``.

    ``retry_in_s`` is None while an attempt is in progress, and if there will be none.
    """

    addr: str
    state: str
    last_error: str | None
    retry_in_s: float | None


class UnreachablePeer(msgspec.Struct, frozen=True):
    """A configured peer without a connection. ``was_reached`` is True if it had one in this run."""

    text: str
    was_reached: bool
    last_error: str


def connection_statuses(core: MeshCore, now: float) -> list[ConnectionStatus]:
    """List the connections that were added, ordered by address."""
    found = [
        ConnectionStatus(
            connection.ident,
            connection.addr,
            connection.outbound,
            "established"
            if connection.state is ConnectionState.ESTABLISHED and not connection.is_silent
            else "pending",
            connection.peer.name,
            connection.peer.nick,
            connection.overlays,
            frozenset(connection.features.extra if connection.features else ()),
            (connection.features.overlays if connection.features else None) or (),
            not connection.trusted if connection.encrypted else None,
            now - connection.opened_at,
            connection.has_old_password,
            None if connection.renewal is None else now - connection.renewal.current.made_at,
            connection.renews_keys,
            connection.is_silent,
            connection.peer_key,
            core.trusted_paths.why_not_trusted(connection, now),
        )
        for connection in core.local
        if connection.peer is not None
    ]
    return sorted(found, key=lambda status: status.addr)


def target_statuses(core: MeshCore, now: float) -> list[TargetStatus]:
    """List the targets that are being dialled or wait for an attempt, ordered by address.

    A lost neighbour may have been removed on purpose. So the cached addresses of lost neighbours
    are listed only if the node has no connection at all.
    """
    found: list[TargetStatus] = []
    for addr, target in core.dialer.targets.items():
        if target.cached and len(core.local):
            continue
        if target.state is TargetState.ATTEMPTING:
            state = "connecting" if target.last_error is None else "retrying"
            found.append(TargetStatus(addr, state, target.last_error, None))
        elif target.state is TargetState.WAITING:
            state = "waiting" if target.last_error is None else "failed"
            due = None if target.try_after is None else max(0.0, target.try_after - now)
            found.append(TargetStatus(addr, state, target.last_error, due))
    return sorted(found, key=lambda status: status.addr)


def unreachable_peers(core: MeshCore, now: float) -> list[UnreachablePeer]:
    """List the configured peers, other than this node, that were never reached or are long down."""
    return [
        UnreachablePeer(text, was_reached, error)
        for was_reached, errors in ((False, core.dialer.unreached()), (True, core.dialer.lost(now)))
        for text, error in errors.items()
        if error is not CloseReason.OURSELF
    ]
