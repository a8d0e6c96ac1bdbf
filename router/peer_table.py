"""Builds the C data path's forwarding tables from the state that control sends. Sans-IO.

The data path refers to peers by small indices. Each known peer has a *peer index*, and each
neighbour also has a *forwarder index*, which selects the state for sending datagrams to it. A peer
keeps its peer index while it is known, and its forwarder index while it is a neighbour, because FDB
entries and forwarders store these indices. A change of the state builds new tables, and swaps them
in atomically.

There are two states. The *desired* state is what control has sent. The *applied* state, by which
frames are forwarded, is the desired state with these additions:

- *retained* connections, whose TCP side ended with a control process, ours or a neighbour's
  (:mod:`weftnet.router.retention`);
- *held* routes, which were replaced recently (:mod:`weftnet.router.held_routes`);
- *pinned* peers, which stay known because we have a direct path to them.

An update takes two steps. :meth:`PeerTable.plan` checks it and computes the states to apply, and
:meth:`PeerTable.swap` installs each state. Between these steps, :mod:`weftnet.router.control_state`
withdraws from the kernel's fast path whatever the new state forbids.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from ipaddress import ip_network
from typing import Final, Self

import msgspec

from weftnet.base.errors import CryptoError, RemoteProtocolError
from weftnet.base.ip import RECURSIVE_ROUTE, Family
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.contract.ipc import (
    NOT_READ,
    ConnectionSpec,
    PeerSpec,
    PerPacketReasons,
    Snapshot,
    SnapshotDelta,
)
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.sealed import Progress, resume, set_key
from weftnet.native import lib
from weftnet.native.datapath import Datapath, Tables, addr_to_c
from weftnet.native.paths import forwarder_of
from weftnet.router.held_routes import HOLD_S, RoutingState
from weftnet.router.retention import Retention

_PORT_MAX: Final = 65535
#: The minimum MTU of IPv4 (RFC 791).

log = logging.getLogger(__name__)


class _Indices:
    """Assigns small indices to names. A new name gets the lowest free index."""

    def __init__(self, of: Mapping[bytes, int] | None = None) -> None:
        self.of = dict(of or {})
        self.names = {index: name for name, index in self.of.items()}
        self._next = 0

    def assign(self, name: bytes) -> int:
        """Return the index of a name. Assign an index if the name has none yet."""
        index = self.of.get(name)
        if index is not None:
            return index
        while self._next in self.names:
            self._next += 1
        self.of[name] = self._next
        self.names[self._next] = name
        return self._next

    def release(self, name: bytes) -> int:
        """Free the index of a name, and return that index."""
        index = self.of.pop(name)
        del self.names[index]
        self._next = min(self._next, index)
        return index

    @property
    def span(self) -> int:
        """One more than the highest index in use."""
        return max(self.names, default=-1) + 1


class Neighbour(msgspec.Struct, frozen=True):
    """A neighbour's forwarder index and its connection, as control described it."""

    forwarder: int
    connection: ConnectionSpec


class SnapshotFlags(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the whole node from control's last snapshot (its complete state).

    A delta, which has only the changes since the previous update, never changes these settings.
    """

    #: The network has a password or host keys.
    is_encrypted: bool = False
    #: The network has host keys, but also peers without encryption.
    is_mixed: bool = False
    #: Future connections may be unencrypted.
    allows_unencrypted: bool = True
    #: In an encrypted network, a direct path within these subnets may be unencrypted.
    trusted_subnets: tuple[str, ...] = ()
    #: Why the fast path is disabled for all neighbours; "" if it is enabled.
    fast_path_off_reason: str = ""
    #: Control negotiates direct paths.
    has_direct_paths: bool = False
    #: Control responds to :class:`~weftnet.contract.ipc.Leaving`.
    supports_drain: bool = False
    #: The underlay's MTU as for IPv4; 0 if control does not know it.
    underlay_mtu: int = 0

    @classmethod
    def of(cls, snapshot: Snapshot) -> Self:
        """Return the flags of a snapshot."""
        return cls(
            is_encrypted=snapshot.is_encrypted,
            is_mixed=snapshot.mixed,
            allows_unencrypted=snapshot.allows_unencrypted,
            trusted_subnets=snapshot.trusted,
            fast_path_off_reason=snapshot.fast_path_off_reason,
            has_direct_paths=snapshot.paths,
            supports_drain=snapshot.drains,
            underlay_mtu=snapshot.underlay_mtu,
        )


class PeerTable:
    """The peers, connections and routes from which the data path's tables are built."""

    def __init__(
        self, datapath: Datapath, retention: Retention, is_recursive: Callable[[str, str], bool]
    ) -> None:
        self._datapath = datapath
        self._peers = _Indices()
        self._forwarders = _Indices()
        self.retention = retention
        self._desired = self._applied = RoutingState(b"", {}, {})
        self._planned_at = 0.0
        self._built_from: object = None
        #: By neighbour: the time until which the key of its previous connection or direct path is
        #: still accepted.
        self._former_until: dict[bytes, float] = {}
        self.nick = ""
        self.flags = SnapshotFlags()
        #: The peers that are shut out. They are removed from each state before it is applied, even
        #: if their connection is retained or their route is held.
        self.revoked: frozenset[bytes] = frozenset()
        #: Control's last reasons why the flow cache must be off.
        self.per_packet: PerPacketReasons = NOT_READ
        #: The peers to which we have a direct path. They keep their index even while they are
        #: missing from the desired state.
        self.pinned: dict[bytes, PeerSpec] = {}
        #: The pinned peers whose Weftnet version suppresses duplicates of flooded frames.
        self.deduplicating: set[bytes] = set()
        #: The sequence number of control's last update; -1 before the first snapshot.
        self.seq = -1
        #: The neighbours whose session key was used before. Nothing may be sent to them.
        self.keys_refused: set[bytes] = set()
        #: Returns whether the host's route to an address, from a source address, is *recursive*:
        #: whether it leads into the overlay itself.
        self.is_recursive: Final = is_recursive
        #: The neighbours that get no datagrams because the route to them is recursive.
        self.recursive: set[bytes] = set()

    @property
    def name(self) -> bytes:
        """This node's own peer name; b"" before the first snapshot."""
        return self._applied.name

    @property
    def deadline(self) -> float | None:
        """The time at which :meth:`plan_expiry` must be called; None if nothing will expire."""
        deadline = min((self.retention.deadline, *self._former_until.values()))
        return None if deadline == math.inf else deadline

    @property
    def _retains(self) -> bool:
        return self.deadline is not None or bool(self.retention.persistent or self.retention.held)

    @property
    def applied(self) -> RoutingState:
        """The state by which frames are forwarded."""
        return self._applied

    @property
    def neighbours(self) -> dict[bytes, Neighbour]:
        """All neighbours by peer name."""
        return {
            name: Neighbour(self._forwarders.of[name], connection)
            for name, connection in self._applied.connections.items()
        }

    @property
    def peers(self) -> Mapping[bytes, PeerSpec]:
        """All peers by name, including this node itself."""
        return self._applied.known

    @property
    def absent(self) -> frozenset[bytes]:
        """The peers that are in the applied state but not in the desired state."""
        return frozenset(self._applied.known.keys() - self._desired.known.keys())

    @property
    def former(self) -> set[bytes]:
        """The neighbours whose previous connection or direct path is still accepted."""
        return set(self._former_until)

    @property
    def indices(self) -> tuple[dict[bytes, int], dict[bytes, int]]:
        """The peer indices and the forwarder indices, by name."""
        return self._peers.of, self._forwarders.of

    def take_indices(self, peers: Mapping[bytes, int], forwarders: Mapping[bytes, int]) -> None:
        """Adopt a predecessor's :attr:`indices`. Its state must be the first that is applied."""
        self._peers, self._forwarders = _Indices(peers), _Indices(forwarders)

    def neighbour(self, name: bytes) -> Neighbour | None:
        """Return a neighbour by its peer name; None if the peer is not a neighbour."""
        connection = self._applied.connections.get(name)
        return None if connection is None else Neighbour(self._forwarders.of[name], connection)

    def index_of(self, name: bytes) -> int:
        """Return the index of a known peer."""
        return self._peers.of[name]

    def name_of(self, index: int) -> bytes | None:
        """Return the name of the peer with an index; None if the index is free."""
        return self._peers.names.get(index)

    def peer_at(self, index: int) -> PeerSpec | None:
        """Return the peer with an index; None if the index is free."""
        name = self.name_of(index)
        return None if name is None else self._applied.known[name]

    def is_in_topology(self, name: bytes) -> bool:
        """Return whether a peer is in control's desired state."""
        return name in self._desired.known

    def behind_persistent(self) -> dict[bytes, tuple[bytes, ...]]:
        """Return, for each persistent connection, the peers that only this connection keeps known.

        A persistent connection is one that stays retained for as long as its neighbour responds.
        It keeps known the peers that are routed through it but are missing from the desired state.
        """
        behind: dict[bytes, list[bytes]] = {name: [] for name in self.retention.persistent}
        for route in self._applied.unicast if behind else ():
            if route.via in behind and not self.is_in_topology(route.dst):
                behind[route.via].append(route.dst)
        return {name: tuple(sorted(peers)) for name, peers in behind.items()}

    def peers_by_index(self) -> dict[int, PeerSpec]:
        """Return all peers by index."""
        return {number: self._applied.known[name] for name, number in self._peers.of.items()}

    def neighbour_of_forwarder(self, forwarder: int) -> bytes | None:
        """Return the name of the neighbour with a forwarder index; None if the index is free."""
        return self._forwarders.names.get(forwarder)

    def plan(self, update: Snapshot | SnapshotDelta, now: float) -> list[RoutingState]:
        """Accept an update from control; return the states that the caller must :meth:`swap` in.

        Usually there is one state. If the indices would run out, another state precedes it, which
        drops the retained peers and so frees their indices.

        Raises:
            RemoteProtocolError: the update is inconsistent; the old state stays applied.
        """
        if isinstance(update, SnapshotDelta):
            if self.seq < 0:
                raise RemoteProtocolError("control link: a delta before the first snapshot")
            states = self._plan(_with_delta(self._desired, update), update.cut, now)
        else:
            lost: Iterable[bytes] = self._applied.connections if update.young else update.cut
            if update.name != self.name:
                self.retention.clear()
                lost = ()
            states = self._plan(_of_snapshot(update), lost, now)
            self.nick, self.flags = update.nick, SnapshotFlags.of(update)
            for name, connection in states[-1].connections.items():
                if connection.trusted not in ((), update.trusted):
                    self.retention.limit(name)
        if update.revoked is not None:
            self.revoked = update.revoked - {self._desired.name}
        self.per_packet = update.per_packet or self.per_packet
        self.seq = update.seq
        return list(map(self._without_revoked, states))

    def plan_expiry(self, now: float) -> RoutingState:
        """Return the state to apply now, without the connections and routes that have expired."""
        self._planned_at = now
        return self._without_revoked(self.retention.apply(self._desired, now))

    def _without_revoked(self, state: RoutingState) -> RoutingState:
        gone = self.revoked & state.known.keys()
        for name in gone:
            # The peer may be admitted again with a new key, and must not get its old connection.
            self.retention.drop(name)
        return state.without(gone) if gone else state

    def _plan(
        self, desired: RoutingState, retain: Iterable[bytes], now: float
    ) -> list[RoutingState]:
        """Return the states that lead to ``desired``.

        A connection that ``desired`` lacks is retained if its neighbour is in ``retain``.
        """
        self._planned_at = now
        _check(desired, self._desired)
        purge = bool(_overflow(self._applied, desired)) and self._retains
        before = self._desired if purge else self._applied
        if error := _overflow(before, desired):
            raise RemoteProtocolError(f"control link: {error}")
        if purge:
            self.retention.clear()
        lost = self._lost(before, desired)
        for name in lost - set(retain):
            self.retention.drop(name)
        self.retention.retain(lost & set(retain), before, now)
        state = self.retention.apply(desired, now)
        if _overflow(before, state):
            self.retention.clear()
            state = desired
        self._desired = desired
        return [before, state] if purge else [state]

    def _lost(self, before: RoutingState, desired: RoutingState) -> set[bytes]:
        """Return the neighbours whose connection ends with ``desired`` and is not yet retained."""
        return {
            name
            for name, connection in before.connections.items()
            if ((after := desired.connections.get(name)) is None or after.conn != connection.conn)
            and not self.retention.is_retained(name, connection)
        }

    def swap(self, state: RoutingState, used: Mapping[int, Progress] | None = None) -> set[bytes]:
        """Install a planned state's keys and tables; return the neighbours that are new or changed.

        In a handover, ``used`` has the sequence numbers that the predecessor has used with each
        key, by connection number. A key without an entry is refused, since a nonce could repeat.
        """
        before = self._applied
        if absent := {name: peer for name, peer in self.pinned.items() if name not in state.known}:
            state = msgspec.structs.replace(state, known=state.known | absent)
        gone_peers = [name for name in before.known if name not in state.known]
        gone_forwarders = [name for name in before.connections if name not in state.connections]
        changed = {
            name
            for name, connection in state.connections.items()
            if before.connections.get(name) != connection
        }
        for name in state.known:
            self._peers.assign(name)
        for name in changed:
            self._forwarders.assign(name)
        tables = self._build_if_changed(state)
        with self._datapath.held() if changed else nullcontext():
            for name in changed:
                self._set_forwarder(name, state.connections[name], used)
            if tables is not None:
                self._datapath.swap(tables)
        for name, until in list(self._former_until.items()):
            if self._planned_at >= until or name not in state.connections:
                del self._former_until[name]
                self._datapath.forget_former(self._forwarders.of[name])
        # Release indices only after the swap, when no table refers to them any more.
        for name in gone_peers:
            self._peers.release(name)
        for name in gone_forwarders:
            self._datapath.clear_forwarder(self._forwarders.release(name))
            self.recursive.discard(name)
            self.keys_refused.discard(name)
        self._applied = state
        return changed

    def _set_forwarder(
        self, name: bytes, connection: ConnectionSpec, used: Mapping[int, Progress] | None
    ) -> None:
        before = self._applied.connections.get(name)
        if before is not None and before.conn == connection.conn:
            return  # The connection is unchanged, and heartbeats keep its address up to date.
        index, peer = self._forwarders.of[name], self._peers.of[name]
        addr, port = connection.addr, connection.port
        path = forwarder_of(peer) if name in self.pinned else None
        former = path if before is None else index
        if former is not None and not addr:
            # The new connection has no address yet. The address of the previous connection or path
            # is most likely still right. If it is not, the first heartbeat corrects it.
            stats = self._datapath.forwarder_stats(former)
            usable = stats.addr and Family.of(stats.addr) is connection.family
            if usable and connection.trusts(stats.addr):
                addr, port = stats.addr, stats.port
        # Clear the address while the key changes, so that no frame leaves unencrypted or under the
        # old key.
        self._datapath.set_forwarder(index, peer, name, "", 0)
        self._datapath.set_source(index, connection.source, only=bool(connection.trusted))
        self._datapath.set_vxlan(index, "")
        self.keys_refused.discard(name)
        cipher = Cipher.of_label(connection.cipher)
        if former is not None and connection.overlaps:
            self._former_until[name] = math.ceil(self._planned_at + HOLD_S)
        else:
            former = None
        try:
            key, outbound = connection.key, connection.outbound
            set_key(self._datapath, index, cipher, key, outbound=outbound, former=former)
            if used is not None and connection.key:
                if connection.conn not in used:
                    raise CryptoError("the sequence numbers of this session key are unknown")
                resume(self._datapath, index, used[connection.conn])
        except CryptoError:
            self.keys_refused.add(name)
            return
        self._send_to(connection, addr, port)

    def set_address(self, name: bytes, addr: str, port: int) -> None:
        """Send a neighbour's datagrams to this address, unless its key was refused."""
        if name not in self.keys_refused:
            self._send_to(self._applied.connections[name], addr, port)

    def _send_to(self, connection: ConnectionSpec, addr: str, port: int) -> None:
        name = connection.peer
        self.recursive.discard(name)
        if self.is_recursive(addr, connection.source):
            self.recursive.add(name)
            extra = kv(peer=PeerName(name), addr=addr, reason=RECURSIVE_ROUTE)
            log.warning("neighbour gets no datagrams", extra=extra)
            addr, port = "", 0
        self._datapath.set_forwarder(
            self._forwarders.of[name], self._peers.of[name], name, addr, port
        )

    def _build_if_changed(self, state: RoutingState) -> Tables | None:
        """Build the tables for a state; return None if they would equal the current tables.

        Most updates only advance the state of a connection, and need no new tables.
        """
        inputs = (
            msgspec.structs.replace(state, connections={}),
            {name: (each.conn, each.overlaps) for name, each in state.connections.items()},
            (set(self.pinned), set(self.deduplicating), self._desired.unicast),
        )
        if inputs == self._built_from:
            return None
        tables = self._build(state)
        self._built_from = inputs
        return tables

    def _build(self, state: RoutingState) -> Tables:
        peers, forwarders = self._peers.of, self._forwarders.of
        hops = sum(len(route.via) for route in state.broadcast)
        tables = Tables(
            self._peers.span, peers[state.name], hops + len(forwarders) + len(self.pinned)
        )
        for name in state.known:
            tables.set_peer(peers[name], name)
        for name, connection in state.connections.items():
            tables.set_neighbour(peers[name], forwarders[name], overlaps=connection.overlaps)
        for name, hop in state.u_turns.items():
            tables.set_u_turn(peers[name], forwarders[hop] if hop else lib.WN_FORWARDER_NONE)
        for uni in state.unicast:
            if uni.dst != state.name:
                tables.set_unicast(peers[uni.dst], forwarders[uni.via])
        for route in state.broadcast:
            # We forward a source's floods when they come from our parent in its broadcast tree. If
            # we have no connection to the parent, use an index that no neighbour has, so that no
            # other neighbour is taken for the parent.
            if route.parent:
                has_parent = route.parent in state.connections
                parent = forwarders[route.parent] if has_parent else forwarder_of(peers[state.name])
                tables.set_parent(peers[route.src], parent)
            if route.via:
                tables.set_broadcast(peers[route.src], [forwarders[via] for via in route.via])
        if self.pinned:
            self._route_by_paths(tables, state)
        return tables

    def _route_by_paths(self, tables: Tables, state: RoutingState) -> None:
        """Route over direct paths to the pinned peers to which control has no working route.

        Our own floods go over such a path, and so does unicast if there is no other route at all.
        A held route, or a route of last resort (over a silent connection), may lead through a dead
        relay. In that case floods take both that route and the path, provided that both the peer
        and the route's next hop suppress duplicates.
        """
        unrouted = self.pinned.keys() - state.connections.keys()
        unrouted -= {route.dst for route in self._desired.unicast if not route.last_resort}
        if not unrouted:
            return
        own = next((route.via for route in state.broadcast if route.src == state.name), ())
        hops = [self._forwarders.of[via] for via in own]
        held = {route.dst: route.via for route in state.unicast}
        for name in sorted(unrouted):
            peer = self.index_of(name)
            if name not in held:
                tables.set_unicast(peer, forwarder_of(peer))
            elif name not in self.deduplicating or not state.connections[held[name]].overlaps:
                continue
            hops.append(forwarder_of(peer))
        tables.set_broadcast(self.index_of(state.name), hops)


def _of_snapshot(snapshot: Snapshot) -> RoutingState:
    known = {peer.name: peer for peer in snapshot.peers}
    known.setdefault(snapshot.name, PeerSpec(snapshot.name, snapshot.nick))
    connections = {connection.peer: connection for connection in snapshot.connections}
    return RoutingState(snapshot.name, known, connections, snapshot.unicast, snapshot.broadcast)


def _with_delta(before: RoutingState, delta: SnapshotDelta) -> RoutingState:
    known = dict(before.known)
    for name in delta.peers_gone:
        known.pop(name, None)
    known.update({peer.name: peer for peer in delta.peers})
    gone = set(delta.connections_gone)
    connections = {k: v for k, v in before.connections.items() if k not in gone}
    connections.update({connection.peer: connection for connection in delta.connections})
    unicast = before.unicast if delta.unicast is None else delta.unicast
    broadcast = before.broadcast if delta.broadcast is None else delta.broadcast
    return RoutingState(before.name, known, connections, unicast, broadcast)


def _overflow(before: RoutingState, after: RoutingState) -> str:
    """Return which limit on indices a swap would exceed; "" if none.

    During a swap, the peers and neighbours of both states have indices at the same time.
    """
    if len(before.known.keys() | after.known.keys()) > lib.WN_PEERS_MAX:
        return f"more than {lib.WN_PEERS_MAX} peers"
    if len(before.connections.keys() | after.connections.keys()) > lib.WN_NEIGHBOURS_MAX:
        return f"more than {lib.WN_NEIGHBOURS_MAX} neighbours"
    return ""


def _check(state: RoutingState, checked: RoutingState) -> None:
    """Raise RemoteProtocolError if ``state`` is inconsistent.

    ``checked`` is a state that has passed this check. Its connections are not checked again.
    """
    known, connections = state.known, state.connections
    if set(map(len, known)) - {6}:
        raise RemoteProtocolError("control link: a peer name is not 6 bytes")
    if state.name not in known:
        raise RemoteProtocolError("control link: this peer is missing from the list of peers")
    if state.name in connections or not connections.keys() <= known.keys():
        raise RemoteProtocolError("control link: a connection to an unknown peer")
    for name, connection in connections.items():
        if connection is not checked.connections.get(name):
            _check_connection(connection)
    if not all(
        (uni.dst in known and uni.via in connections) or uni.dst == state.name
        for uni in state.unicast
    ):
        raise RemoteProtocolError("control link: a unicast route has an unknown peer or next hop")
    hops = {route.via for route in state.broadcast}  # Thousands of routes share a few lists.
    if not all(route.src in known for route in state.broadcast) or not all(
        set(via) <= connections.keys() for via in hops
    ):
        raise RemoteProtocolError("control link: a broadcast route has an unknown peer or next hop")
    if any(len(set(via)) < len(via) for via in hops):
        raise RemoteProtocolError("control link: a broadcast route names a neighbour twice")


def _check_connection(connection: ConnectionSpec) -> None:
    try:
        addr_to_c(connection.addr)
        addr_to_c(connection.source)
        for subnet in connection.trusted:
            ip_network(subnet)
        cipher = Cipher.of_label(connection.cipher)
    except ValueError as err:
        raise RemoteProtocolError(f"control link: {err}") from err
    if len(connection.key) != (0 if cipher is Cipher.NONE else lib.WN_KEY_LEN):
        raise RemoteProtocolError(f"control link: wrong key length for cipher {cipher.label}")
    if connection.addr and not 0 < connection.port <= _PORT_MAX:
        raise RemoteProtocolError(f"control link: {connection.port} is not a valid UDP port")
