"""New connections, from their handshake until they are added to the mesh or refused. Sans-IO.

:mod:`weftnet.mesh.connection.admission` decides which connections may stay. This module carries out
those decisions, and keeps the connections that wait for a decision.

Ref: docs/protocol/mesh.md#connections.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from weftnet.base.ip import Family
from weftnet.contract.features import Feature
from weftnet.mesh import events
from weftnet.mesh.address_cache import AddressCache
from weftnet.mesh.connection.admission import GUEST_S, PROBE_TIMEOUT_S, Admission, longest_waiting
from weftnet.mesh.connection.close_reason import CloseReason, Closure
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.intro import IntroDone
from weftnet.mesh.connection.protocol import Tag
from weftnet.mesh.dialer import Dialer
from weftnet.mesh.endpoints import host_of
from weftnet.mesh.gossip.topology_gossip import TopologyGossiper
from weftnet.mesh.host_keys import HostKeys
from weftnet.mesh.timers import CoreTimers, Due
from weftnet.mesh.topology.changes import TopologyChanges
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers
from weftnet.mesh.topology.topology import CHANNEL, shared_name

#: Maximum number of failed inbound handshakes that are remembered.
_FAILURES_MAX: Final = 256

#: A function of a remote and a local IP address. It returns whether the host's route between them
#: leads into the overlay, in which case a connection would be tunnelled through itself.
IsRecursive = Callable[[str, str], bool]


def never_recursive(_remote: str, _local: str) -> bool:
    """Return False; this is the :data:`IsRecursive` of a mesh that has no overlay device."""
    return False


class CoreConnections(NamedTuple):
    """The core's connections by number, and its operations on them."""

    connections: Mapping[int, Connection]
    add: Callable[[Connection, Features, float], None]
    close: Callable[[Connection, Closure, float], None]
    receive: Callable[[int, bytes, float], None]


class Newcomers:
    """The connections that are not added yet. Events go into ``out``."""

    def __init__(
        self,
        core: CoreConnections,
        keys: HostKeys,
        admission: Admission,
        peers: Peers,
        dialer: Dialer,
        address_cache: AddressCache,
        topology: TopologyGossiper,
        changes: TopologyChanges,
        timers: CoreTimers,
        out: list[events.Event],
        is_recursive: IsRecursive,
    ) -> None:
        self._core = core
        self._keys = keys
        self._options = keys.options
        self._admission = admission
        self._peers = peers
        self._dialer = dialer
        self._address_cache = address_cache
        self._topology = topology
        self._changes = changes
        self._timers = timers
        self._out = out
        self._is_recursive = is_recursive
        #: The inbound connections that are not admitted, each with the host that it counts against.
        #: They are in their handshake, await a decision, or are guests that only get the topology.
        self._unadmitted: dict[int, str] = {}
        #: For each new connection that waits for the probe of an old one, the old one's number.
        self._undecided: dict[int, int] = {}
        #: The hosts and reasons of failed inbound handshakes, the latest at the end.
        self._failures: dict[tuple[str, str], None] = {}

    def accepted(self, ident: int, host: str, now: float) -> None:
        """Count an inbound connection against ``host``, an address or a subnet.

        If too many connections are not admitted yet, close the oldest connection of the host that
        has the most of them.
        """
        if len(self._unadmitted) >= self._options.handshakes_max:
            first, count = longest_waiting(self._unadmitted)
            oldest = self._core.connections[first]
            # Report the host only if it has an unusual share. Many peers may just connect at once.
            if count > 1 + self._options.handshakes_max // 8:
                self._out.append(events.SourceLimited(oldest.addr))
            self._core.close(oldest, Closure(CloseReason.HANDSHAKE_LIMIT), now)
        self._unadmitted[ident] = host

    def forget(self, ident: int) -> None:
        """Stop counting an inbound connection."""
        self._unadmitted.pop(ident, None)

    def closed(self, ident: int, now: float) -> None:
        """Handle the end of any connection. A new connection may have been waiting for that."""
        self.forget(ident)
        if ident in self._undecided.values():
            self._timers.set(Due.DECIDE, now)

    def failed_before(self, connection: Connection, closure: Closure) -> bool:
        """Record a failed inbound handshake; return whether its host has had the same failure."""
        failure = host_of(connection.addr), closure.text
        is_known = failure in self._failures
        self._failures.pop(failure, None)
        self._failures[failure] = None
        if len(self._failures) > _FAILURES_MAX:
            del self._failures[next(iter(self._failures))]
        return is_known

    def forget_failures(self, connection: Connection) -> None:
        """Forget the failures of a host whose connection has been added."""
        host = host_of(connection.addr)
        self._failures = {each: None for each in self._failures if each[0] != host}

    def introduced(self, connection: Connection, done: IntroDone, now: float) -> None:
        """Identify the peer of a connection, and add the connection if the peer may stay."""
        features = done.features
        if (refused := self._refusal(connection, features)) is not None:
            self._core.close(connection, refused, now)
            if refused.reason is CloseReason.OURSELF:
                # This node has dialled itself. Close the connection's other end too, which would
                # otherwise not learn the reason.
                for other in list(self._core.connections.values()):
                    if other.conn_id == features.conn_id and not other.registered:
                        self._core.close(other, refused, now)
                self._out.append(events.OurselfDialled())
            return
        if connection.target is not None:
            self._dialer.introduced(connection.target, features.name)
        name = shared_name(features.name.octets)
        newcomer = Peer(name, features.nick, features.uid, 0, features.short_id)
        peer, modified = self._peers.acquire_or_add(newcomer)
        connection.identify(peer, features)
        if not connection.overlays:
            self._core.close(connection, Closure(CloseReason.NO_OVERLAY), now)
            return
        if modified:
            self._changes.update_soon(now)
        self._admit(connection, features, now)

    def decide(self, now: float) -> None:
        """Decide on each waiting connection once the old one, probed for it, responds or closes."""
        for ident, probed in list(self._undecided.items()):
            connection = self._core.connections.get(ident)
            other = self._core.connections.get(probed)
            if connection is not None and other is not None and other.end_scheduled:
                continue
            del self._undecided[ident]
            if connection is not None and connection.features is not None:
                connection.paused = False
                self._admit(connection, connection.features, now)
                self._core.receive(ident, b"", now)

    def _admit(self, connection: Connection, features: Features, now: float) -> None:
        """Add the connection, close it, or postpone the decision."""
        decision = self._admission.decide(connection, now)
        if decision.probe is not None:
            connection.paused = True
            self._probe(decision.probe, now)
            self._undecided[connection.ident] = decision.probe.ident
            return
        if decision.evict is not None:
            self._core.close(*decision.evict, now)
        if decision.refused is None:
            self.forget(connection.ident)
            self._core.add(connection, features, now)
            return
        if decision.refused.duplicate_addr:
            addrs = (decision.refused.duplicate_addr, connection.addr)
            self._out.append(events.DuplicateNameSeen(features.name, addrs))
        if not decision.guest:
            self._core.close(connection, decision.refused, now)
            return
        self._out.append(events.LimitReached(connection.addr, self._options.conn_limit))
        connection.guest = True
        connection.end_at(now + GUEST_S, decision.refused)
        connection.queue.add_gossip(CHANNEL, self._topology.complete())

    def _probe(self, connection: Connection, now: float) -> None:
        """Send a heartbeat as a liveness probe; without a response the connection is closed."""
        if connection.ident not in self._undecided.values():
            connection.queue.add_message(Tag.HEARTBEAT)
            connection.end_at(now + PROBE_TIMEOUT_S, Closure(CloseReason.NO_RESPONSE))
            self._timers.set_by(connection.ident, connection.deadline)
            self._out.append(events.AwaitAck(connection.ident))

    def _refusal(self, connection: Connection, features: Features) -> Closure | None:
        """Return the reason to refuse a peer; None if it may connect."""
        ours = self._peers.ourself
        # Such a node enforces network policy only if its peers wait for it, which they do not.
        if Feature.CIPHERS in features.extra and Feature.ECHO not in features.extra:
            return Closure(CloseReason.TOO_OLD)
        if connection.family is Family.IPV6 and Feature.IPV6 not in features.extra:
            return Closure(CloseReason.NO_IPV6)
        if self._is_recursive(host_of(connection.addr), connection.source):
            return Closure(CloseReason.RECURSIVE)
        if features.name != ours.name:
            if (refused := self._keys.refusal(connection, features.name)) is not None:
                return refused
            known = features.name in self._peers or features.name in self._address_cache
            if connection.accept_new or known or features.name == connection.expected:
                return None
            text = f"Found unknown remote name: {features.name} at {connection.addr}"
            return Closure(CloseReason.UNKNOWN_PEER, text)
        if features.uid == ours.uid:
            return Closure(CloseReason.OURSELF)
        self._out.append(events.NameCollision(features.name, features.nick, connection.addr))
        theirs = f"{features.name}({features.nick})"
        text = f'local "{ours}" and remote "{theirs}" peer names collision'
        return Closure(CloseReason.NAME_COLLISION, text)
