"""All decisions of one router about the mesh. Sans-IO.

The core's inputs are accepted and dialled connections, their bytes, the configured peers, and the
time. Its outputs are events (:mod:`weftnet.mesh.events`), bytes for each connection, and the next
deadline. It handles one input at a time:

    bytes ─▶ Connection ─▶ introduced ─▶ Newcomers ─▶ ConnectionAdded
                       └─▶ gossip ─▶ GossipRouter ─▶ peers, routes, other connections' queues
    time  ─▶ heartbeats, read time-outs, TopologyChanges, OutgoingConnections

Peers to which no connection leads are *collected*, that is, removed from the topology. Two rules
follow. A connection is added before any of its messages is read, since the peers that these
messages mention would otherwise be collected at once. When a connection ends, peers are collected
before the next topology update, which would otherwise still list unreachable peers.

Ref: docs/protocol/mesh.md#connections, docs/protocol/mesh.md#choice-of-targets,
docs/protocol/mesh.md#topology.
"""

from __future__ import annotations

import functools
import itertools
import math
import random
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final

from weftnet.base.errors import CryptoError, NotAMemberError, PasswordMismatchError, ProtocolError
from weftnet.base.ip import Family, join_host_port
from weftnet.base.late import Late
from weftnet.base.names import PeerName
from weftnet.mesh import events
from weftnet.mesh.address_cache import AddressCache
from weftnet.mesh.connection.admission import Admission, Strangers
from weftnet.mesh.connection.close_reason import CHANNEL as CLOSE_NOTICES
from weftnet.mesh.connection.close_reason import (
    CloseNotice,
    CloseNotices,
    CloseReason,
    Closure,
    Redial,
)
from weftnet.mesh.connection.connection import Connection, ConnectionState, Message
from weftnet.mesh.connection.factory import ConnectionFactory
from weftnet.mesh.connection.features import SHORT_ID_BITS, Features
from weftnet.mesh.connection.intro import IntroDone
from weftnet.mesh.connection.key_handshake import Hello, Roster
from weftnet.mesh.connection.protocol import GOSSIP_TAGS, Tag
from weftnet.mesh.dialer import Attempt, ConfiguredPeer, Dialer
from weftnet.mesh.duplicate_names import DuplicateNames
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.gossip.detours import CHANNEL as DETOURS
from weftnet.mesh.gossip.detours import Detours
from weftnet.mesh.gossip.directory import Directory
from weftnet.mesh.gossip.gossip import GOSSIP_INTERVAL_S
from weftnet.mesh.gossip.gossip_router import GossipRouter
from weftnet.mesh.gossip.topology_gossip import BACKUP_DELAY_S
from weftnet.mesh.host_keys import HostKeys
from weftnet.mesh.newcomers import CoreConnections, IsRecursive, Newcomers, never_recursive
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.outgoing import OutgoingConnections
from weftnet.mesh.targets import SILENT_S
from weftnet.mesh.thin.surplus import CHANNEL as NEEDS
from weftnet.mesh.thin.thin_mesh import ThinMesh
from weftnet.mesh.timers import CoreTimers, Due
from weftnet.mesh.topology.changes import TopologyChanges
from weftnet.mesh.topology.local_peer import LocalPeer
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.routes import RouteTable
from weftnet.mesh.topology.silent_links import SilentLinks
from weftnet.mesh.topology.topology import shared_name
from weftnet.mesh.trusted_paths import TrustedPaths

_OTHER_LIST: Final = "the host has changed its root key or its own key"


class MeshCore:
    """The state of the mesh at this router.

    ``rng`` supplies short IDs, connection IDs, jitter and the choice of neighbours.
    ``is_recursive`` detects connections that would run through the overlay. A core without sockets
    can use the default.
    """

    def __init__(
        self,
        options: MeshOptions,
        now: float,
        rng: random.Random,
        is_recursive: IsRecursive = never_recursive,
    ) -> None:
        self.options = options
        ourself = Peer(shared_name(options.name.octets), options.nick, options.uid)
        drawn = rng.getrandbits(SHORT_ID_BITS)
        ourself.short_id = drawn if options.short_id is None else options.short_id
        self.peers = Peers(ourself, rng)
        self.local = LocalPeer(self.peers, options.conn_limit)
        self.routes = RouteTable(self.peers)
        # The gossip router needs the detours, which need the directory, which needs the router.
        detours = Late[Detours]("the detours of gossip")
        self.gossip = GossipRouter(
            self.peers,
            self.local,
            self.routes,
            rng,
            divert=lambda connection, message: detours.get().divert(connection, message),
        )
        self._timers = CoreTimers()
        self.directory = Directory(
            self.peers, self.local, self.routes, self.gossip, self._timers, self._directory_changed
        )
        self.dialer = Dialer(
            options.name,
            port=options.port,
            discovery=options.discovery,
            rng=rng,
            dials_max=options.dials_max,
            records=self.directory.records,
        )
        #: The addresses of neighbours, including those of the previous run.
        self.address_cache = AddressCache()
        self.keys = HostKeys(options)
        #: The connections that may have bytes to send. Polling all after each input would be O(n).
        self._ready: set[int] = set()
        #: Makes connections, and knows the overlays to offer.
        self.factory = ConnectionFactory(
            self.keys, ourself, self.address_cache, rng, self._ready.add
        )
        #: Number of messages with unknown tags, and of malformed overlay control messages.
        self.messages_ignored = 0
        #: Number of connections, of either direction, whose other end had another password.
        self.password_mismatches = 0
        #: The ``IP:port`` and the time of each recent connection with another password.
        self.recent_mismatches: deque[tuple[str, float]] = deque(maxlen=256)
        self._events: list[events.Event] = []
        self._timers.set(Due.GOSSIP, now + GOSSIP_INTERVAL_S)
        self._timers.set(Due.DIAL, now)
        self._numbers = itertools.count(options.first_conn)
        self._connections: dict[int, Connection] = {}
        self._changes = TopologyChanges(
            self.peers, self.routes, self.gossip, self._timers, self._events
        )
        self._silent = SilentLinks(self.peers, self.local, self.routes, self._changes, self._events)
        self._detours = Detours(self.peers, self.local, self.directory.records, self._timers)
        self.gossip.register(DETOURS, self._detours)
        detours.set(self._detours)
        self.thin = ThinMesh(
            options,
            self.peers,
            self.local,
            self.directory,
            self.dialer,
            self.address_cache,
            functools.partial(self._timers.set_by, Due.DIAL),
        )
        self.gossip.register(NEEDS, self.thin.surplus)
        self.trusted_paths = TrustedPaths(
            options, self.local, self.directory, self.dialer, self.address_cache
        )
        self._outgoing = OutgoingConnections(
            self.dialer,
            self.address_cache,
            self.thin,
            self.trusted_paths,
            self.peers,
            self.local,
            self.keys,
            self._numbers,
            self._timers,
            self._events,
        )
        self.strangers = Strangers(self._outgoing.known_addrs)
        self._duplicate_names = DuplicateNames()
        self.newcomers = Newcomers(
            CoreConnections(self._connections, self._add, self._close, self.receive),
            self.keys,
            Admission(self.peers, self.local, self.thin.weight),
            self.peers,
            self.dialer,
            self.address_cache,
            self.gossip.topology,
            self._changes,
            self._timers,
            self._events,
            is_recursive,
        )
        self._close_notices = CloseNotices()
        self.gossip.register(CLOSE_NOTICES, self._close_notices)

    # --- output ----------------------------------------------------------------------------------

    def take_events(self) -> list[events.Event]:
        """Return the events since the last call, oldest first."""
        taken = self._events.copy()
        self._events.clear()
        return taken

    def ready(self) -> Iterator[int]:
        """Yield the numbers of connections that have bytes to send."""
        for ident in sorted(self._ready):
            connection = self._connections.get(ident)
            if connection is not None and connection.wants_to_send:
                yield ident
            else:
                self._ready.discard(ident)

    def bytes_to_send(self, ident: int, now: float) -> bytes:
        """Return a connection's next bytes; call this once its socket took the previous ones."""
        connection = self._connections.get(ident)
        if connection is None:
            return b""
        try:
            data = connection.bytes_to_send()
        except CryptoError as err:
            self._close(connection, Closure(CloseReason.NONCES_EXHAUSTED, str(err)), now)
            return b""
        if data:
            connection.postpone_heartbeat(now)
        return data

    def next_deadline(self) -> float | None:
        """Return the time at which :meth:`timeout` has to be called."""
        return self._timers.next_deadline()

    def connection(self, ident: int) -> Connection | None:
        """Return a connection by its number; None if it has ended."""
        return self._connections.get(ident)

    def connections(self) -> list[Connection]:
        """Return all connections, introduced or not."""
        return list(self._connections.values())

    # --- the user and the owners of channels -----------------------------------------------------

    def describe(self, now: float, **fields: Any) -> None:
        """Set fields of this node's information. Its addresses decide which families it dials."""
        self.directory.describe(now, **fields)
        if (own := self.directory.own) is not None:
            self.dialer.families = own.info.families or frozenset(Family)

    def _directory_changed(self, now: float) -> None:
        if not self._events or not isinstance(self._events[-1], events.DirectoryChanged):
            self._events.append(events.DirectoryChanged())
        self._changes.check_short_id(now)
        self._outgoing.peers_changed(now)

    def connect(
        self, peers: Iterable[ConfiguredPeer], now: float, *, replace: bool = False
    ) -> None:
        """Keep connected to ``peers``; with ``replace`` they replace all configured peers."""
        self._outgoing.add(peers, now, replace=replace)

    def forget(self, texts: Iterable[str], now: float) -> None:
        """Stop dialling these configured peers; existing connections stay."""
        self._outgoing.forget(texts, now)

    def looked_up(self, text: str, peer: ConfiguredPeer | None, now: float) -> None:
        """Handle the result of a ``LookUp`` event; None for a name without an address."""
        self._outgoing.looked_up(text, peer, now)

    def send_unicast(self, channel: str, destination: PeerName, data: bytes, now: float) -> bool:
        """Send a message to one peer; return False if the peer cannot be reached now."""
        sent = self.gossip.send_unicast(channel, destination, data, now)
        self._after_gossip(now)
        return sent

    # --- host keys -------------------------------------------------------------------------------

    def set_roster(self, roster: Roster, now: float) -> None:
        """Use a new or changed member list, and close the connections that it does not allow."""
        is_other = self.keys.roster not in (None, roster)
        self.keys.roster = roster
        self._outgoing.retry(self.keys.roster_changed(), now)
        self.address_cache.forget_peers(roster.former)
        for connection in self.connections():
            peer = connection.peer
            # If the list has another root key, close the connection even if the list has the peer's
            # key, because the handshake checked the peer against the former root key.
            if is_other and (peer is None or connection.speaks_keys):
                self._close(connection, Closure(CloseReason.NOT_A_MEMBER, _OTHER_LIST), now)
            elif peer and (closure := self.keys.refusal(connection, peer.name)):
                self._close(connection, closure, now)
        self._outgoing.upgrade_soon(now)

    def respond_to_join(self, ident: int, response: Hello, now: float) -> None:
        """Handle the result of a ``JoinRequested`` event."""
        if (connection := self._connections.get(ident)) is None:
            return
        connection.respond_to_join(response)
        if response.is_dry_run or response.records:
            self._ready.add(ident)
        else:
            self._close(connection, Closure(CloseReason.JOIN_ANSWERED), now)

    # --- the overlay's (data path's) side of a connection ----------------------------------------

    def send_overlay_control(
        self, ident: int, overlay: str, kind: int, data: bytes, now: float
    ) -> None:
        """Send a control message to the neighbour's side of an overlay; ``kind`` is the sub-tag."""
        connection = self._connections.get(ident)
        if connection is None or overlay not in connection.overlays:
            return
        if not connection.add_overlay_control(overlay, kind, data):
            self._close(connection, Closure(CloseReason.QUEUE_FULL), now)

    def overlay_established(self, ident: int, now: float) -> None:
        """Mark a connection as established: the neighbour has acknowledged our datagrams."""
        connection = self._connections.get(ident)
        if connection is None or connection.peer is None or not connection.registered:
            return
        if connection.state is ConnectionState.PENDING:
            self.local.establish(connection)
            connection.silent_at = math.inf
            self.dialer.choice.established(connection.addr)
            self.address_cache.connected(connection.peer.name, self._dialable(connection))
            self._events.append(
                events.ConnectionEstablished(ident, connection.peer.name, connection.addr)
            )
            self._changes.recalculate_soon(now)
            self._changes.update_soon(now)
            if not connection.peer_key:
                self._outgoing.upgrade_soon(now)
            if self.thin.is_thin:
                self._outgoing.evaluate_soon(now)

    def set_draining(self, now: float, *, draining: bool) -> None:
        """Begin or stop reporting all connections as not established, so that frames avoid us."""
        if self.peers.set_draining(draining=draining):
            self._changes.recalculate_soon(now)
            self._changes.update_soon(now)

    def _dialable(self, connection: Connection) -> str:
        """Return the address at which to dial the peer. For an inbound peer, assume our port."""
        if connection.outbound:
            return connection.addr
        return join_host_port(host_of(connection.addr), self.options.port)

    def overlay_silent(
        self, ident: int, now: float, *, silent: bool, held_down: bool = False
    ) -> None:
        """Route frames around a connection, or over it again; see :class:`SilentLinks`."""
        if (connection := self._connections.get(ident)) is not None:
            self._silent.set(connection, now, silent=silent, held_down=held_down)
            if silent:
                self._detours.link_silent(connection)
                if connection.trusts:
                    self._outgoing.evaluate_soon(now)

    def try_other_family(self, ident: int, now: float) -> None:
        """Replace a connection whose datagrams are lost by one of the other IP family, if any."""
        if (connection := self._connections.get(ident)) is not None:
            connection.silent_at = now
            self._timers.set_by(ident, now)

    def move(self, ident: int) -> None:
        """Replace a connection by one that uses the host's current route, if the dial succeeds."""
        if (connection := self._connections.get(ident)) is not None and connection.registered:
            self._outgoing.move(connection)

    def retry(self, addr: str, now: float) -> None:
        """End the back-off of a target."""
        self._outgoing.retry([addr], now)

    def overlay_failed(self, ident: int, reason: str, now: float) -> None:
        """Close a connection on which no overlay works."""
        if (connection := self._connections.get(ident)) is not None:
            self._close(connection, Closure(CloseReason.OVERLAY_FAILED, reason), now)

    # --- connections in and out ------------------------------------------------------------------

    def accepted(self, addr: str, now: float, source: str = "") -> int:
        """Add a connection from ``addr`` (``IP:port``) to ``source``; return its number."""
        ident = next(self._numbers)
        self.newcomers.accepted(ident, self.strangers.unit_of(addr, now), now)
        self._open(ident, addr, None, now, source)
        return ident

    def dialled(self, ident: int, addr: str, now: float, source: str = "") -> None:
        """Handle a successful dial, from ``source`` to ``addr`` (``IP:port``)."""
        if (attempt := self._outgoing.take(ident, now)) is not None:
            self._open(ident, addr, attempt, now, source)

    def dial_failed(self, ident: int, reason: str, now: float) -> None:
        """Handle a failed dial."""
        self._outgoing.failed(ident, reason, now)

    def failed_before(self, addr: str, reason: str) -> bool:
        """Return whether the previous dial of an address failed for the same reason."""
        dialers = (self.dialer, self.trusted_paths)
        return any(each.failed_before(addr, reason) for each in dialers)

    def receive(self, ident: int, data: bytes, now: float) -> None:
        """Process bytes that arrived on a connection."""
        connection = self._connections.get(ident)
        if connection is None:
            return
        if connection.state is ConnectionState.HANDSHAKING:
            self._ready.add(ident)  # The handshake's responses do not go through the send queue.
        try:
            for item in connection.receive(data, now):
                if isinstance(item, IntroDone):
                    self.newcomers.introduced(connection, item, now)
                elif isinstance(item, Hello):
                    addr, key = connection.addr, connection.peer_key
                    self._events.append(events.JoinRequested(ident, addr, key, item))
                else:
                    self._message(connection, item, now)
                if connection.state is ConnectionState.CLOSED:
                    return
        except PasswordMismatchError as err:
            self._close(connection, Closure(CloseReason.PASSWORD_MISMATCH, str(err)), now)
            return
        except NotAMemberError as err:
            if not (connection.is_upgrade or connection.expected is not None or err.has_left):
                addr, has_key = connection.addr, connection.speaks_keys
                refused = events.KeyRefused(addr, str(err), err.by_peer, err.revoked, has_key)
                self._events.append(refused)
            self._close(connection, Closure(CloseReason.NOT_A_MEMBER, str(err)), now)
            return
        except (ProtocolError, CryptoError) as err:
            self._close(connection, Closure(CloseReason.PROTOCOL_ERROR, str(err)), now)
            return
        self._timers.set_by(ident, connection.deadline)

    def acknowledged(self, ident: int, now: float) -> None:
        """Handle the result of an ``AwaitAck`` event: the connection's other end is alive."""
        if (connection := self._connections.get(ident)) is not None:
            connection.cancel_end(now)
            self._timers.set(Due.DECIDE, now)

    def closed(self, ident: int, now: float, reason: str = "") -> None:
        """Handle the end of a connection: an end of the stream, or a socket error (``reason``)."""
        if (connection := self._connections.get(ident)) is None:
            return
        if reason:
            self._close(connection, Closure(CloseReason.SOCKET_ERROR, reason), now)
        else:
            self._close(connection, connection.end_of_stream(), now)

    def detach(self, ident: int) -> None:
        """Forget an inbound connection that is meant for frames (see :mod:`.stream_handshake`)."""
        self._connections.pop(ident, None)
        self.newcomers.forget(ident)
        self._timers.cancel(ident)

    def _open(
        self, ident: int, addr: str, attempt: Attempt | None, now: float, source: str
    ) -> None:
        connection = self._connections[ident] = self.factory.make(ident, addr, attempt, now)
        connection.source = source
        self._ready.add(ident)
        self._timers.set(ident, connection.deadline)

    def _add(self, connection: Connection, features: Features, now: float) -> None:
        peer = connection.peer
        if peer is None:
            raise AssertionError("a connection is added before its peer is known")
        reachable = self.routes.frame_hop(peer.name) is not None
        has_topology = not connection.restarted_peer and self._is_joining(peer.name)
        self.local.add(connection)
        self.newcomers.forget_failures(connection)
        connection.confirm(now)
        connection.silent_at = now + SILENT_S
        self.trusted_paths.added(connection, now)
        if not connection.is_second:
            self._outgoing.prefer(connection)
        connection.is_second, connection.expected = False, None
        if connection.is_upgrade:
            connection.is_upgrade = False
            self._outgoing.upgrade_ended(now)
        if connection.restarted_peer or not reachable:
            self.gossip.send_everything_down(connection, but_topology=has_topology)
        if connection.target is not None:
            self.dialer.connected(connection.target, connection.conn_id)
        self._changes.recalculate_soon(now)
        self._changes.connection_added(now, peer.name)
        self._outgoing.evaluate_soon(now)
        self._events.append(
            events.ConnectionAdded(
                connection.ident,
                peer.name,
                peer.nick or features.nick,
                connection.addr,
                connection.outbound,
                connection.uid,
                connection.take_session_key(),
                connection.encrypted,
                connection.transcript,
                connection.overlays,
                tuple(features.extra.items()),
                connection.source,
                features.overlays,
                connection.renews_keys,
                connection.offered,
            )
        )

    def _is_joining(self, peer: PeerName) -> bool:
        """Return whether this node is just joining a thin mesh that ``peer`` is already part of.

        In a *thin* mesh, each node connects to only a few peers. If the result is True, ``peer``
        does not need this node's copy of the topology.
        """
        if not self.thin.is_thin or any(map(self.routes.frame_hop, self.peers.ourself.neighbours)):
            return False
        return peer in self.peers.reachable()

    # --- messages --------------------------------------------------------------------------------

    def _message(self, connection: Connection, message: Message, now: float) -> None:
        if connection.guest:
            return
        if message.tag in GOSSIP_TAGS:
            self.gossip.receive(message.tag, message.payload, now, connection.ident)
            self._after_gossip(now)
            if (received := self._close_notices.take()) is not None:
                self._close_notice(connection, *received, now)
        elif message.tag == Tag.OVERLAY_CONTROL:
            self._overlay_control(connection, message)
        elif message.tag != Tag.HEARTBEAT:
            self.messages_ignored += 1

    def _close_notice(
        self, connection: Connection, source: PeerName, notice: CloseNotice, now: float
    ) -> None:
        if connection.peer is None or connection.peer.name != source:
            return  # The notice was relayed, so it is not about this connection.
        connection.close_notice = notice
        if notice.surplus:
            self._close(connection, Closure(CloseReason.SURPLUS), now)
        if notice.silent:
            self._outgoing.note_silence(connection, now)
        if notice.duplicate_addr:
            ours = self.peers.ourself
            refused_by = connection.target or ""
            self._events.append(
                events.NameCollision(ours.name, ours.nick, notice.duplicate_addr, refused_by)
            )

    def _overlay_control(self, connection: Connection, message: Message) -> None:
        if connection.peer is None:
            raise AssertionError("messages are read after admission only")
        if (control := connection.read_overlay_control(message)) is None:
            self.messages_ignored += 1
            return
        self._events.append(events.OverlayControl(connection.ident, connection.peer.name, *control))

    def _after_gossip(self, now: float) -> None:
        """Act on the results of topology updates; close connections whose send queue is full."""
        for merge in self.gossip.topology.take_merges():
            if merge.self_modified:
                self._changes.update_soon(now)
            for other in merge.other_selves:
                if self._duplicate_names.observe(other.uid, other.version, now):
                    self._events.append(events.NameCollision(other.name, other.nick, ""))
            if merge.changed:
                self._silent.report_suspects()
                self._changes.recalculate_soon(now)
                self._outgoing.topology_changed(now)
            self._changes.collect_soon(now)
        for connection in self.gossip.take_overflowed():
            self._close(connection, Closure(CloseReason.QUEUE_FULL), now)

    # --- the end of connections ------------------------------------------------------------------

    def _close(self, connection: Connection, closure: Closure, now: float) -> None:
        """Close a connection as the policy of its close reason says, and remove all its state."""
        if connection.state is ConnectionState.CLOSED:
            return
        ident, peer, policy = connection.ident, connection.peer, closure.policy
        redial = self.keys.closed(connection, closure) or policy.redial
        was_aborted = policy.aborted and connection.state is ConnectionState.ESTABLISHED
        if was_aborted and redial is not Redial.NOW:
            redial = Redial.SOON
        self.thin.closing(connection, closure, now)
        connection.state = ConnectionState.CLOSED
        del self._connections[ident]
        self.newcomers.closed(ident, now)
        self._timers.cancel(ident)
        if closure.reason is CloseReason.PASSWORD_MISMATCH and connection.expected is None:
            self.password_mismatches += 1
            self.recent_mismatches.append((connection.addr, now))
            # Status shows the error of a dialled target, but an inbound attempt needs an event.
            if not connection.outbound:
                self._events.append(events.PasswordMismatch(connection.addr))
        notice = b""
        if peer is not None and policy.notify:
            notice = CloseNotice.of(closure).encode(self.options.name, peer.name)
        is_notable = not (
            connection.registered
            or connection.is_second
            or closure.is_redundant
            or self.dialer.failed_before(connection.target, closure.text)
            or (not connection.outbound and self.newcomers.failed_before(connection, closure))
        )
        final_bytes = connection.final_bytes(notice)
        self._events.append(events.Close(ident, closure.text, final_bytes, is_notable))
        if peer is not None:
            if connection.target is not None and self._was_full(connection, peer, closure):
                self.dialer.full_peers.add(connection.target, peer)
            self.peers.release(peer)
            if connection.registered:
                self.dialer.terminations += policy.failure
                self.local.remove(connection)
                if not len(self.local) and connection.close_notice and connection.close_notice.full:
                    # The peer is at its connection limit, but has sent its topology. Dial the other
                    # peers in that topology.
                    self.address_cache.referrals = self.dialer.discovered.all_addrs(self.peers)
                    redial = Redial.SOON
                self._changes.collect(now)
                self._changes.recalculate_soon(now)
                self._changes.update_soon(now)
                self._events.append(events.ConnectionGone(ident, peer.name, closure))
            else:
                self._changes.collect_soon(now)
        self._record_end(connection, closure, redial, now)

    def _record_end(
        self, connection: Connection, closure: Closure, redial: Redial, now: float
    ) -> None:
        """Report the end of a connection to the dialer, and schedule the next attempt."""
        policy = closure.policy
        if connection.is_upgrade:
            self._outgoing.upgrade_ended(now)
        if connection.expected is not None:
            self.trusted_paths.handshake_ended(connection, closure.text, now)
            self._outgoing.evaluate_soon(now)
        if closure.duplicate_addr and connection.target is not None:
            self.dialer.introduced(connection.target, None)
        if connection.is_second:  # The first connection to this target is still open.
            return
        self.dialer.ended(connection.target, closure.text if policy.failure else None, now, redial)
        self._outgoing.evaluate_soon(now)

    def _was_full(self, connection: Connection, peer: Peer, closure: Closure) -> bool:
        """Return whether the peer closed a connection because of its connection limit."""
        if connection.close_notice is not None:
            return connection.close_notice.full
        # Weave Net gives no reason. Assume that it is full if it has closed without any message,
        # and its record lists as many connections as our own limit allows.
        silent = closure.reason is CloseReason.END_OF_STREAM and connection.received_at is None
        return silent and 0 < self.local.limit <= len(peer.connections)

    # --- time ------------------------------------------------------------------------------------

    def timeout(self, now: float) -> None:
        """Do everything whose deadline has passed."""
        for key in self._timers.due(now):
            if isinstance(key, int):
                self._check_connection(key, now)
            elif key is Due.GOSSIP:
                self._timers.set(Due.GOSSIP, now + GOSSIP_INTERVAL_S)
                self.gossip.gossip_everything()
                self.directory.compare(now)
            elif key is Due.UPDATE:
                self._changes.send_update()
            elif key is Due.BACKUP:
                self.gossip.send_backups()
            elif key is Due.COLLECT:
                self._changes.collect(now)
            elif key is Due.ROUTES:
                if self._changes.recalculate(now):
                    self.directory.topology_changed(now)
                    self._silent.restore_needed(now)
            elif key is Due.DETOURS:
                self._detours.timeout(now)
            elif key is Due.DIRECTORY:
                self.directory.timeout(now)
            elif key is Due.LOOK_UP:
                self._outgoing.look_up_unresolved()
            elif key is Due.UPGRADE:
                self._outgoing.upgrade(now)
            elif key is Due.DECIDE:
                self.newcomers.decide(now)
            else:
                self._choose_connections(now)
        if self.gossip.topology.has_backups:
            self._timers.set_by(Due.BACKUP, now + BACKUP_DELAY_S)

    def _choose_connections(self, now: float) -> None:
        """Dial the targets that are due, and close what a thin mesh does not need."""
        self._outgoing.evaluate(now)
        for connection in self.thin.take_surplus(now):
            self._close(connection, Closure(CloseReason.SURPLUS), now)
        if self.thin.due < math.inf:
            self._timers.set_by(Due.DIAL, self.thin.due)

    def timeout_took(self, cpu_s: float, now: float) -> None:
        """Record the CPU time of the last :meth:`timeout`, which sets the pace of new routes."""
        self._changes.timeout_took(cpu_s, now)

    def _check_connection(self, ident: int, now: float) -> None:
        connection = self._connections.get(ident)
        if connection is None:
            return
        closure = connection.check_time(now)
        if closure is None and now >= connection.silent_at:
            connection.silent_at = math.inf
            if self._outgoing.note_silence(connection, now):
                closure = Closure(CloseReason.SILENT)
        if closure is not None:
            self._close(connection, closure, now)
        else:
            self._timers.set(ident, connection.deadline)
